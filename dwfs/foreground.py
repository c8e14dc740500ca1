"""The mount process: runs the app until the mount ends, and tells whoever started it how that begins."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import msgspec
import trio

from dwd.codec.memory import keep_freed_memory
from dwd.codec.undecodable import UNDECODABLE
from dwd.log_lines import LogFormat, start_logging
from dwd.model.errors import DwError, Refusal
from dwd.model.shown import shown_error
from dwd.model.units import MIB
from dwfs import app
from dwfs.config import MountOptions, VolumeOptions
from dwfs.mounts import claim, hold_lock
from dwfs.preflight import unheeded
from dwfs.starting import Started, warn

_SETTINGS: Final = "dwd.toml"  # in the data folder
_SETTINGS_BYTES_MAX: Final = MIB  # the daemon refuses a longer one


class _Settings(msgspec.Struct, frozen=True):
    """What a mount heeds of them."""

    log_format: LogFormat = "console"


def mount_in_foreground(
    mountpoint: Path, volume: VolumeOptions, options: MountOptions, ready_fd: int | None = None
) -> None:
    """Mount, and serve until it is unmounted.

    Raises:
        DwError: it cannot be mounted.
    """
    keep_freed_memory()
    start_logging(log_format_in(volume.data))
    claimed = ExitStack()

    def ready(problems: tuple[str, ...]) -> None:
        claimed.close()
        problems = (*unheeded(volume), *problems)
        if ready_fd is None:
            warn(problems)
        _tell(ready_fd, Started(os.getpid(), problems=problems))

    with claimed:
        claimed.callback(os.close, claim(mountpoint))
        with hold_lock(mountpoint) as lock:
            lock.write(_run(mountpoint, volume, options, ready).encode())


@contextmanager
def telling(ready_fd: int | None) -> Iterator[None]:
    """What keeps this process from mounting is told to whoever started it."""
    try:
        yield
    except DwError as error:
        _tell(ready_fd, Started(os.getpid(), error.code, shown_error(error), not isinstance(error, Refusal)))
        raise


def log_format_in(data: Path) -> LogFormat:
    """As the daemon of the volume is told to log. What is wrong with its settings it says itself."""
    try:
        with (data / _SETTINGS).open("rb") as file:
            return msgspec.toml.decode(file.read(_SETTINGS_BYTES_MAX), type=_Settings).log_format
    except (OSError, *UNDECODABLE, ValueError):  # a number of thousands of digits is a plain ValueError
        return "console"


def _run(
    mountpoint: Path, volume: VolumeOptions, options: MountOptions, ready: Callable[[tuple[str, ...]], None]
) -> str:
    """Trio wraps what tasks raise in groups; a Refusal or Fault is one error, said once. What is left is a bug."""
    try:
        return trio.run(app.run, mountpoint, volume, options, ready)
    except BaseExceptionGroup as group:
        errors, others = group.split(DwError)
        if others is not None and others.split(KeyboardInterrupt)[1] is None:
            raise KeyboardInterrupt from None
        if others is not None or errors is None:
            raise
        raise _first(errors) from None


def _first(group: BaseExceptionGroup[DwError]) -> DwError:
    first = group.exceptions[0]
    return _first(first) if isinstance(first, BaseExceptionGroup) else first


def _tell(ready_fd: int | None, started: Started) -> None:
    if ready_fd is None:
        return
    try:
        os.write(ready_fd, msgspec.json.encode(started))
        os.close(ready_fd)
    except OSError:
        return  # nobody waits any more, or it was told before
