"""What a process and the one that it starts agree on. Who only starts a mount need not load what serves one."""

import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec


class Started(msgspec.Struct, frozen=True):
    """What the mount process says through the pipe, once: it serves, or `error` says why not."""

    pid: int
    code: str = ""
    error: str = ""
    fault: bool = False
    problems: tuple[str, ...] = ()  # of the volume: it serves all the same


def warn(problems: Iterable[str]) -> None:
    """Tell who mounts what is wrong with the volume, a line each."""
    with suppress(OSError):  # it is mounted all the same
        for problem in problems:
            sys.stderr.write(f"warning: {problem}\n")
        sys.stderr.flush()


def environment() -> dict[str, str]:
    """The daemon's package lies beside this one; it need not be installed."""
    ours = str(Path(__file__).parent.parent)
    return os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, (ours, os.environ.get("PYTHONPATH"))))}
