"""Log commands for directory quotas. They require cluster version NETWORK_ACCESS."""

from typing import TypeAlias

import msgspec

from dwd.model.ids import InodeNumber


class PutQuota(msgspec.Struct, frozen=True, array_like=True, tag=79):
    """Create or change the quota of a directory. The outcome's value is its id.

    A limit of None is left unchanged, and 0 is unlimited. A new quota counts nothing until it is scanned.
    """

    directory: InodeNumber
    bytes_max: int | None
    inodes_max: int | None


class DropQuota(msgspec.Struct, frozen=True, array_like=True, tag=80):
    """Remove a quota. Inodes keep its id, which is never used again and has no further effect."""

    id: int


class ScanQuota(msgspec.Struct, frozen=True, array_like=True, tag=81):
    """Add a bounded number of existing inodes to a quota, or discard the pending scan of a removed one.

    A pending quota instead gets its id, which is the outcome's value.
    Refused with EBUSY while any lease is in force, because its holder would not notice the change.
    """

    id: int


QuotaOperation: TypeAlias = PutQuota | DropQuota | ScanQuota
