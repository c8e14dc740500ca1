"""Advisory file locks: conflicts, and the splitting and merging of byte ranges.

Record locks (fcntl and open file description locks) conflict with each other. flock(2) locks are a separate family that
covers the whole file, as on a local Linux file system.
"""

from collections.abc import Iterable
from typing import Final, TypeAlias

import msgspec
from msgspec.structs import replace

END_OF_FILE: Final = (1 << 63) - 1  # the end of a lock that also covers future appends


class FileLock(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A lock on [start, end) of a file. `owner` is chosen by the kernel and is unique within a mount."""

    owner: int
    is_flock: bool
    exclusive: bool
    start: int
    end: int
    pid: int = 0  # on the mount's host

    def overlaps(self, other: "FileLock") -> bool:
        """Return whether two locks are of the same family and have a byte in common."""
        return self.is_flock == other.is_flock and self.start < other.end and other.start < self.end

    def excludes(self, other: "FileLock") -> bool:
        """Return whether two locks conflict if they have different owners."""
        return (self.exclusive or other.exclusive) and self.overlaps(other)


class LockWait(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A blocked lock request. Only POSIX record locks take part in deadlock detection."""

    lock: FileLock
    is_posix: bool


Locks: TypeAlias = tuple[FileLock, ...]


def find_conflict(held: Iterable[FileLock], wanted: FileLock) -> FileLock | None:
    """Return the first lock of another owner on the same mount that conflicts with a request, or None."""
    for lock in held:
        if lock.owner != wanted.owner and lock.excludes(wanted):
            return lock
    return None


def ends_exclusion(held: Locks, change: FileLock) -> bool:
    """Return whether unlocking or sharing the range of `change` ends an exclusive lock of its owner."""
    return any(lock.exclusive and lock.owner == change.owner and lock.overlaps(change) for lock in held)


def without_range(held: Locks, unlocked: FileLock) -> Locks:
    """Return the locks that remain after an owner unlocks a range."""
    kept = []
    for lock in held:
        if lock.owner != unlocked.owner or not lock.overlaps(unlocked):
            kept.append(lock)
            continue
        if lock.start < unlocked.start:
            kept.append(replace(lock, end=unlocked.start))
        if lock.end > unlocked.end:
            kept.append(replace(lock, start=unlocked.end))
    return tuple(kept)


def with_lock(held: Locks, new: FileLock) -> Locks:
    """Return the locks after a grant, which replaces its owner's locks in the range and joins adjacent ones."""
    kept = []
    for lock in without_range(held, new):
        is_alike = lock.owner == new.owner and lock.is_flock == new.is_flock and lock.exclusive == new.exclusive
        if is_alike and (lock.end == new.start or lock.start == new.end):
            new = replace(new, start=min(lock.start, new.start), end=max(lock.end, new.end))
        else:
            kept.append(lock)
    return (*kept, new)
