"""Detection of runs of uncached lookups in one directory, as `git status` and `make` produce. Pure.

Only the last few directories are remembered, so lookups that are scattered over a large tree prefetch nothing.
"""

from typing import Final

import attrs

from dwd.model.ids import InodeNumber

MISSES: Final = 2  # for each page that is prefetched
_MISSES_WHEN_FULL: Final = 32  # a page then displaces other cached inodes
_DIRECTORIES_MAX: Final = 8


@attrs.define(eq=False)
class _Run:
    misses: int = 0
    cookie: int | None = 0  # of the next page; None if there is none, or a page is being read


class LookupRuns:
    """The progress of prefetching in the most recently used directories."""

    def __init__(self) -> None:
        self._runs: dict[InodeNumber, _Run] = {}

    def missed(self, directory: InodeNumber, *, is_full: bool) -> int | None:
        """Count a miss; return the cookie of a page that should now be prefetched, or None."""
        run = self._runs[directory] = self._runs.pop(directory, _Run())
        if len(self._runs) > _DIRECTORIES_MAX:
            del self._runs[next(iter(self._runs))]
        run.misses += 1
        if run.cookie is None or run.misses < (_MISSES_WHEN_FULL if is_full else MISSES):
            return None
        cookie, run.cookie, run.misses = run.cookie, None, 0
        return cookie

    def resume(self, directory: InodeNumber, cookie: int) -> None:
        """Record where the next page of a directory begins."""
        if directory in self._runs:
            self._runs[directory].cookie = cookie

    def forget(self, directory: InodeNumber) -> None:
        """Start again in a directory whose cached entries were dropped."""
        self._runs.pop(directory, None)
