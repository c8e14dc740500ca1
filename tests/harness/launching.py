"""Pytest plugin that runs one fork server per worker, except in the long run and for tests marked `real_exec`."""

import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.harness import fork_server
from tests.harness.sizes import LONG

_ROOT = Path(__file__).resolve().parents[2]
_ENABLED = os.environ.get("DWFS_TEST_FORK", "0" if LONG else "1") == "1"
_ADDRESS = pytest.StashKey[str]()


def _start(config: pytest.Config) -> str:
    directory = tempfile.TemporaryDirectory(prefix="dwf-")
    address = f"{directory.name}/fork.sock"
    path = [_ROOT, _ROOT / "tests/harness/timers"] if os.environ["DWFS_TEST_SHORT_TIMERS"] == "1" else [_ROOT]
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(address)
        listener.listen(128)
        server = subprocess.Popen(
            [sys.executable, "-m", fork_server.__name__, str(listener.fileno()), " " * fork_server.ARGUMENT_BYTES],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,  # Python configures its streams for the kind of file that it finds at startup
            stderr=subprocess.STDOUT,
            cwd=_ROOT,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, path)), "LC_ALL": "C.UTF-8"},
            pass_fds=[listener.fileno()],
        )

    def stop() -> None:
        output, _ = server.communicate(timeout=60)
        directory.cleanup()
        assert server.returncode == 0, f"the fork server failed: {output.decode()}"

    config.add_cleanup(stop)
    fork_server.install()
    return address


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Start the server for the first test that may run daemons."""
    os.environ.pop(fork_server.VARIABLE, None)
    if _ENABLED and item.get_closest_marker("system") and not item.get_closest_marker("real_exec"):
        if _ADDRESS not in item.config.stash:
            item.config.stash[_ADDRESS] = _start(item.config)
        os.environ[fork_server.VARIABLE] = item.config.stash[_ADDRESS]
