"""What the log says of leases (DESIGN D6, ADR 21). The tags and the order of fields are a format."""

from typing import TypeAlias

import msgspec

from dwd.model.ids import InodeNumber, LeaseId


class TakeLease(msgspec.Struct, frozen=True, array_like=True, tag=60):
    """A session takes a lease on those of these inodes that are free for it. Value: its id; 0: none was.

    One that `writes` may be lent `count` inode numbers with it: it covers what is made under them, too.
    """

    numbers: tuple[InodeNumber, ...]
    writes: bool
    count: int = 0
    first: InodeNumber = InodeNumber(0)  # of those that are lent


class ReturnLeases(msgspec.Struct, frozen=True, array_like=True, tag=61):
    """A session has sent all that it did under these, and relies on them no more. With none: it is still sending."""

    ids: tuple[LeaseId, ...]


class RecallLeases(msgspec.Struct, frozen=True, array_like=True, tag=62):
    """Somebody waits for these: they are renewed no more."""

    ids: tuple[LeaseId, ...]


class RevokeLeases(msgspec.Struct, frozen=True, array_like=True, tag=63):
    """These were recalled, their term is over, and their holders are silent: they are in nobody's way any more."""

    ids: tuple[LeaseId, ...]


OfLeases: TypeAlias = TakeLease | ReturnLeases | RecallLeases | RevokeLeases
