"""The mark of a recovery that has replaced the metadata of only some groups. All functions block."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from dwd.model.errors import CorruptStore
from dwd.model.partition_ids import GROUPS
from dwd.system.host.durable_files import make_directories, replace_file, sync_directory

UNFINISHED: Final = "an earlier `dwd recover` was interrupted"
_MARK: Final = Path(GROUPS, "recovering")


@contextmanager
def marked_unfinished(data: Path) -> Iterator[None]:
    """Mark a data directory until the block has succeeded. Raises OSError."""
    make_directories(data / GROUPS)
    replace_file(data / _MARK, b"")
    yield
    (data / _MARK).unlink()
    sync_directory(data / GROUPS)


def is_unfinished(data: Path) -> bool:
    """Return whether a data directory has the mark."""
    return (data / _MARK).exists()


def check_finished(data: Path) -> None:
    """Raise CorruptStore if a data directory has the mark, because two groups might serve one partition."""
    if is_unfinished(data):
        raise CorruptStore(f"{data}: {UNFINISHED}; run it again")
