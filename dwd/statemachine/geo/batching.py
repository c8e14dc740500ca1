"""Batching of data from another region into commands that fit in the log.

An oversized command would stop the daemon (invariant R10), so sizes are measured rather than estimated. Order is
preserved. Everything about one inode stays in one command, unless its extended attributes alone are too large.
"""

from collections.abc import Iterator, Sequence
from typing import Final, TypeVar

from msgspec.structs import replace

from dwd.model.errors import RegionRefused
from dwd.model.ids import InodeNumber
from dwd.model.units import KIB, MIB
from dwd.statemachine.namespace import acl
from dwd.statemachine.schema.commands import StoreData, Transfer, encode_command
from dwd.statemachine.schema.state import State

_T = TypeVar("_T")
_BYTES_MAX: Final = 1 * MIB - 64 * KIB  # the remainder is for the command's other fields


def fitting(rows: Sequence[_T]) -> tuple[_T, ...]:
    """Return a prefix of `rows` that fits in one command, with at least one row unless `rows` is empty."""
    count = len(rows)
    while count > 1 and not _fits(rows[:count]):
        count //= 2
    return tuple(rows[:count])


def in_parts(state: State, step: Transfer) -> Iterator[Transfer]:
    """Split a Transfer of inode rows into commands that fit. Its data must not have a segment.

    Raises:
        RegionRefused: the Transfer is too large and cannot be split further.
    """
    if _fits(step):
        yield step
        return
    numbers = sorted({row.number for row in step.inodes} | {number for number, _, _ in step.holes})
    if len(numbers) > 1:
        half = len(numbers) // 2
        parts = _only(step, set(numbers[:half])), _only(step, set(numbers[half:]))
    elif len(step.xattrs) > 1:
        parts = _split_by_xattrs(state, step)
    else:
        lost = sum(len(contest.names) for contest in step.contests)
        raise RegionRefused(
            f"inode {numbers[0]} has {lost} links renamed by conflicts, too many to copy: rename or remove some "
            "of them in the source region"
        )
    for part in parts:
        yield from in_parts(state, part)


def _only(step: Transfer, numbers: set[InodeNumber]) -> Transfer:
    files = () if step.data is None else tuple(file for file in step.data.files if file.number in numbers)
    return replace(
        step,
        inodes=tuple(row for row in step.inodes if row.number in numbers),
        xattrs=tuple(change for change in step.xattrs if change[0] in numbers),
        holes=tuple(hole for hole in step.holes if hole[0] in numbers),
        contests=tuple(contest for contest in step.contests if contest.number in numbers),
        constraints=tuple(copy for copy in step.constraints if any(row.number in numbers for row in copy.inodes)),
        data=StoreData(None, files) if files else None,
    )


def _split_by_xattrs(state: State, step: Transfer) -> tuple[Transfer, Transfer]:
    """Split a single inode's Transfer in two by its extended attributes.

    A failover may occur between the halves, so the ACLs travel with the mode and `xattr_bytes` is accurate after each.
    """
    changes = sorted(step.xattrs, key=lambda change: change[1] not in {acl.ACCESS, acl.DEFAULT})
    first, rest = tuple(changes[: len(changes) // 2]), tuple(changes[len(changes) // 2 :])
    remaining_bytes = sum(
        _xattr_bytes(name, new) - _xattr_bytes(name, state.find_xattr(number, name)) for number, name, new in rest
    )
    rows = tuple(replace(row, xattr_bytes=row.xattr_bytes - remaining_bytes) for row in step.inodes)
    return replace(step, inodes=rows, xattrs=first), replace(step, xattrs=rest, holes=(), data=None)


def _xattr_bytes(name: bytes, value: bytes | None) -> int:
    return 0 if value is None else len(name) + len(value)


def _fits(value: object) -> bool:
    return len(encode_command(value)) <= _BYTES_MAX
