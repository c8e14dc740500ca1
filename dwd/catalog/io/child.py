"""What both kinds of child process do: yield to the daemon, read a job and report its outcome."""

import os
import resource
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

import msgspec

from dwd.catalog.core.messages import Message, Stopped
from dwd.model.errors import DwError

_NICENESS: Final = 5

JobT = TypeVar("JobT")


def send(message: Message) -> None:
    """Write a message to the daemon. If the daemon has exited, the error ends this process."""
    sys.stdout.buffer.write(msgspec.json.encode(message) + b"\n")
    sys.stdout.buffer.flush()


def receive(kind: type[JobT]) -> JobT:
    """Read a message from the daemon. If the daemon has exited, the error ends this process."""
    return msgspec.json.decode(sys.stdin.buffer.readline(), type=kind)


def lower_limit(kind: int, value: int) -> None:
    """Lower a resource limit of this process, unless it is lower already."""
    soft, _ = resource.getrlimit(kind)
    value = value if soft == resource.RLIM_INFINITY else min(soft, value)
    resource.setrlimit(kind, (value, value))


def serve(kind: type[JobT], perform: Callable[[JobT], Message]) -> None:
    """Perform the job on standard input."""
    os.nice(_NICENESS)
    lower_limit(resource.RLIMIT_CORE, 0)
    # If memory runs out, the kernel should end this process and not the daemon. Some containers forbid the setting.
    with suppress(OSError), open("/proc/self/oom_score_adj", "wb", buffering=0) as score:
        score.write(b"1000")
    try:
        send(perform(receive(kind)))
    except DwError as error:
        send(Stopped(error.code, str(error)))
