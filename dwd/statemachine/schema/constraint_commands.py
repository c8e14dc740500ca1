"""The form in which seals and quota limits travel between regions. It requires cluster version COMBINED_FEATURES."""

import msgspec

from dwd.model.ids import InodeNumber


class InodeConstraints(msgspec.Struct, frozen=True, array_like=True):
    """An inode's seal, as in SealRecord, and its quota. The defaults stand for neither."""

    number: InodeNumber
    parents: tuple[InodeNumber, ...] = ()
    until: int = 0
    remaining: int = 0  # ns by which the receiver's retention clock must advance
    holds: tuple[int, ...] = ()  # indexes into PutConstraints.holds
    pins: int = 0
    quota: tuple[int, int] | None = None  # the limits on bytes and inodes


class PutConstraints(msgspec.Struct, frozen=True, array_like=True, tag=147):
    """Replace the seals and quotas of some inodes with those that their primary region has. It is only shipped."""

    inodes: tuple[InodeConstraints, ...]
    holds: tuple[tuple[str, str, int], ...] = ()  # name, reason, and when it was placed
