"""The workers' view of a mount, and the journal of their results."""

import errno
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import attrs

_FAULT_ERRNOS: Final = frozenset(  # expected when a daemon, a mount, the quorum or free space is missing
    {errno.EIO, errno.ENOTCONN, errno.ECONNABORTED, errno.ESTALE, errno.ENOSPC, errno.EINTR, errno.ETIMEDOUT}
)


class Indeterminate(Exception):
    """The operation may or may not have been applied."""


class Violation(Exception):
    """A result contradicts the file system's guarantees."""


@attrs.define(eq=False)
class Mounted:
    """A mount point."""

    path: Path


@attrs.define(eq=False)
class Journal:
    """The results of the workload's operations. Many threads update it, always under the lock."""

    done: dict[Path, list[tuple[float, float]]] = attrs.field(factory=dict)  # start and end times, by mount
    counts: Counter[str] = attrs.field(factory=Counter)
    failed: Counter[str] = attrs.field(factory=Counter)
    violations: list[str] = attrs.field(factory=list)
    fails: frozenset[int] = _FAULT_ERRNOS  # indeterminate; any other errno is a violation
    _lock: threading.Lock = attrs.field(factory=threading.Lock)

    def add_violation(self, violation: object) -> None:
        """Record a violation."""
        with self._lock:
            self.violations.append(str(violation))

    @contextmanager
    def operation(self, kind: str, mounted: Mounted, *refused: int) -> Iterator[None]:
        """Record one operation. An errno in `refused` counts as a normal result and is re-raised.

        Raises Indeterminate if the operation failed in a way that a fault can cause, and Violation if it failed in any
        other way.
        """
        began = time.monotonic()
        try:
            yield
        except OSError as error:
            if error.errno in refused:
                self._record_completion(kind, mounted, began)
                raise
            name = errno.errorcode.get(error.errno or 0, str(error))
            with self._lock:
                self.failed[f"{kind} {name}"] += 1
            if error.errno not in self.fails:
                raise Violation(f"{kind} after {time.monotonic() - began:.1f} s: {error}") from error
            raise Indeterminate from error
        self._record_completion(kind, mounted, began)

    def _record_completion(self, kind: str, mounted: Mounted, began: float) -> None:
        with self._lock:
            self.done.setdefault(mounted.path, []).append((began, time.monotonic()))
            self.counts[kind] += 1

    def resumed_after(self, since: float, mounted: Mounted) -> float | None:
        """Return the seconds from `since` until the first operation started after it completed, or None."""
        with self._lock:
            ends = [ended for began, ended in self.done.get(mounted.path, []) if began >= since]
        return min(ends) - since if ends else None
