"""The mount process: runs the mount until it ends, and reports the startup result to its parent."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec
import trio

from dwd.codec.buffer_pool import keep_freed_memory
from dwd.model.errors import DwError, Refusal
from dwd.model.escaping import shown_error, shown_name
from dwd.system.host.log_format import start_logging
from dwd.system.host.mount_settings import MountSettings
from dwd.system.host.python_build import require_memory_files
from dwfs import app
from dwfs.cli.preflight import unheeded
from dwfs.config import MountOptions, VolumeOptions
from dwfs.mounts import claim, hold_lock, recording_settings
from dwfs.starting import Started, announce_creation, log_format_in, warn


def mount_in_foreground(
    mountpoint: Path, volume: VolumeOptions, options: MountOptions, ready_fd: int | None = None
) -> None:
    """Mount and serve until unmounted.

    Raises:
        DwError: the file system cannot be mounted.
    """
    require_memory_files(sealed=False)
    keep_freed_memory()
    start_logging(log_format_in(volume.data))
    claimed = ExitStack()

    def ready(problems: tuple[str, ...], created: bool) -> None:  # noqa: FBT001 - called by position
        claimed.close()
        problems = (*unheeded(volume), *problems)
        if created and ready_fd is None:  # otherwise the parent announces it
            announce_creation(volume.data)
        if ready_fd is None:
            warn(problems)
        _notify_parent(ready_fd, Started(os.getpid(), problems=problems, created=created))

    with claimed:
        claimed.callback(os.close, claim(mountpoint))
        with (
            hold_lock(mountpoint) as lock,
            recording_settings(mountpoint, MountSettings(shown_name(os.fsencode(volume.source)), options.raw_options)),
        ):
            lock.write(_run(mountpoint, volume, options, ready).encode())


@contextmanager
def reporting_errors(ready_fd: int | None) -> Iterator[None]:
    """Report any `DwError` raised in the block to the parent process, then re-raise it."""
    try:
        yield
    except DwError as error:
        _notify_parent(ready_fd, Started(os.getpid(), error.code, shown_error(error), not isinstance(error, Refusal)))
        raise


def _run(
    mountpoint: Path, volume: VolumeOptions, options: MountOptions, ready: Callable[[tuple[str, ...], bool], None]
) -> str:
    """Run the mount and unwrap a `Refusal` or `Fault` from trio's exception group. Anything else is a bug."""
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


def _notify_parent(ready_fd: int | None, started: Started) -> None:
    if ready_fd is None:
        return
    try:
        os.write(ready_fd, msgspec.json.encode(started))
        os.close(ready_fd)
    except OSError:
        return  # the parent has stopped waiting or was already notified
