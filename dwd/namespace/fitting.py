"""What comes from another region, in commands that the log takes: a longer one would end the daemon (invariant R10).

Rules: sizes are measured, and not estimated. Order is kept. All of one inode stays in one command, unless its
attributes alone are too many for that.
"""

from collections.abc import Iterator, Sequence
from typing import Final, TypeVar

from msgspec.structs import replace

from dwd.model.errors import RegionRefused
from dwd.model.ids import InodeNumber
from dwd.model.units import KIB, MIB
from dwd.namespace import acl
from dwd.namespace.commands import StoreData, Transfer, encode_command
from dwd.namespace.state import State

_T = TypeVar("_T")
_BYTES_MAX: Final = 1 * MIB - 64 * KIB  # the rest is for what a command has around its rows


def fitting(rows: Sequence[_T]) -> tuple[_T, ...]:
    """The first of them, as many as one command takes; at least one if there is any."""
    count = len(rows)
    while count > 1 and not _fits(rows[:count]):
        count //= 2
    return tuple(rows[:count])


def in_parts(state: State, step: Transfer) -> Iterator[Transfer]:
    """Rows of inodes and what goes with them; its data has no segment. Raises RegionRefused: it cannot be parted."""
    if _fits(step):
        yield step
        return
    numbers = sorted({row.number for row in step.inodes} | {number for number, _, _ in step.holes})
    if len(numbers) > 1:
        half = len(numbers) // 2
        parts = _only(step, set(numbers[:half])), _only(step, set(numbers[half:]))
    elif len(step.xattrs) > 1:
        parts = _by_attributes(state, step)
    else:
        lost = sum(len(contest.names) for contest in step.contests)
        raise RegionRefused(
            f"inode {numbers[0]} has lost {lost} names in conflicts, which are too many to copy: rename or remove "
            "some of them there"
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
        data=StoreData(None, files) if files else None,
    )


def _by_attributes(state: State, step: Transfer) -> tuple[Transfer, Transfer]:
    """Of one inode. It may be taken over between the two: so its lists come with its mode, and its count is true."""
    changes = sorted(step.xattrs, key=lambda change: change[1] not in {acl.ACCESS, acl.DEFAULT})
    first, rest = tuple(changes[: len(changes) // 2]), tuple(changes[len(changes) // 2 :])
    to_come = sum(_counted(name, new) - _counted(name, state.find_xattr(number, name)) for number, name, new in rest)
    rows = tuple(replace(row, xattr_bytes=row.xattr_bytes - to_come) for row in step.inodes)
    return replace(step, inodes=rows, xattrs=first), replace(step, xattrs=rest, holes=(), data=None)


def _counted(name: bytes, value: bytes | None) -> int:
    return 0 if value is None else len(name) + len(value)


def _fits(value: object) -> bool:
    return len(encode_command(value)) <= _BYTES_MAX
