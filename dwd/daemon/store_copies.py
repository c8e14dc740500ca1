"""Temporary copies of the state store, for other processes to read."""

from pathlib import Path
from typing import Final

from dwd.model.errors import NoSpace, StoreFailed
from dwd.model.units import MIB
from dwd.storage.metastore.pinned_state import PinnedState
from dwd.storage.metastore.sqlite_snapshot import copy_bytes, copy_state
from dwd.system.host.data_dir import DataDirectory

_SPARE_BYTES: Final = 64 * MIB  # left to the log and the state store while the copy exists


def write_copy(data_dir: DataDirectory, target: Path, user: str) -> None:
    """Copy the state as of the last flush. `user` names what needs it. Blocks. Raises NoSpace, CorruptStore."""
    check_space(data_dir, copy_bytes(data_dir.store), user)
    copy_state(data_dir.store, target)


def write_pinned(data_dir: DataDirectory, pinned: PinnedState, target: Path, user: str) -> None:
    """Like write_copy(), for a pinned state."""
    check_space(data_dir, pinned.size, user)
    pinned.copy(target)


def check_space(data_dir: DataDirectory, size: int, user: str) -> None:
    """Raise NoSpace unless the data directory can take `size` more bytes of copies. Blocks."""
    needed, free = size + _SPARE_BYTES, data_dir.space().free
    if needed > free:
        raise NoSpace(
            f"{user} needs {needed // MIB} MiB in {data_dir.path} for a temporary copy of the metadata, but only "
            f"{free // MIB} MiB are free"
        )


def remove_copy(target: Path, *others: Path) -> None:
    """Remove a copy, its journal and any related files, if they exist. Raises StoreFailed."""
    for path in (target, target.with_name(f"{target.name}-journal"), *others):
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            raise StoreFailed(f"{path}: {error.strerror}") from error
