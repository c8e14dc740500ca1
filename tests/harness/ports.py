"""Allocate loopback ports from a range that belongs to this pytest-xdist worker."""

import contextlib
import os
import random
import socket
from typing import Final

_WORKER: Final = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_WORKERS: Final = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
_PORTS: Final = range(10_000, 32_000)[_WORKER % _WORKERS :: _WORKERS]  # below the kernel's ephemeral ports
_ALLOCATED: Final = set[int]()


def free_port() -> int:
    """Return an unused port that no outgoing connection, other worker or earlier caller is given."""
    while True:
        port = random.SystemRandom().choice(_PORTS)
        with socket.socket() as probe, contextlib.suppress(OSError):
            if port not in _ALLOCATED:
                probe.bind(("127.0.0.1", port))
                _ALLOCATED.add(port)
                return port
