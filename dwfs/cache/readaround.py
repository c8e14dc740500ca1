"""Policy for prefetching whole files that receive repeated small random reads.

The kernel reads such a file page by page, at one request per page. After as many misses as the file has windows, and
at least MISSES_LEAST, it is fetched and pushed into the kernel's page cache, which ends the requests. A file is fetched
once per revision (the log index of its inode's last change).
"""

from collections.abc import Iterator
from typing import Final

from dwd.model.bounded_map import BoundedMap
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.units import GIB, KIB, MIB

WINDOW_BYTES: Final = 256 * KIB  # a demand read may have to wait for one window
FILE_BYTES_MIN: Final = 1 * MIB  # the block cache serves smaller files with a few requests
MISSES_LEAST: Final = 16  # small read misses; fewer may just be a header or index lookup
FILE_BYTES_MAX: Final = 1 * GIB  # larger files are skipped: most of their data would never be read
_FILES_MAX: Final = 1024  # files tracked; the oldest is evicted and may be fetched again


class ReadAround:
    """Per-file counts of small read misses."""

    def __init__(self, file_bytes_max: int = FILE_BYTES_MAX) -> None:
        self._file_bytes_max = file_bytes_max
        self._misses: BoundedMap[InodeNumber, tuple[LogIndex, int]] = BoundedMap(_FILES_MAX)

    def missed(self, number: InodeNumber, changed: LogIndex, size: int, misses: int = 1) -> bool:
        """Count small read misses; return True once per revision, when the file should be fetched."""
        if not FILE_BYTES_MIN < size <= self._file_bytes_max:
            return False
        revision, count = self._misses.get(number, (changed, 0))
        count = count if revision == changed else 0
        self._misses[number] = (changed, count + misses)
        return count < max(MISSES_LEAST, size // WINDOW_BYTES) <= count + misses


def windows(size: int) -> Iterator[tuple[int, int]]:
    """Yield the offsets and lengths of the windows that cover a file."""
    for start in range(0, size, WINDOW_BYTES):
        yield start, min(WINDOW_BYTES, size - start)
