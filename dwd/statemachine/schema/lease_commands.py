"""Log commands for leases (ADR 21). Tags and field order are part of the stored format."""

from typing import TypeAlias

import msgspec

from dwd.model.ids import InodeNumber, LeaseId


class TakeLease(msgspec.Struct, frozen=True, array_like=True, tag=60):
    """Grant a session a lease on those of `numbers` that are available to it.

    The outcome's value is the lease id, or 0 if nothing was granted. A write lease may also reserve `count` inode
    numbers, and then covers the inodes created with them.
    """

    numbers: tuple[InodeNumber, ...]
    writes: bool
    count: int = 0
    first: InodeNumber = InodeNumber(0)  # first reserved inode number


class ReturnLeases(msgspec.Struct, frozen=True, array_like=True, tag=61):
    """Return leases whose changes the session has all sent. An empty list means that it is still sending."""

    ids: tuple[LeaseId, ...]


class RecallLeases(msgspec.Struct, frozen=True, array_like=True, tag=62):
    """Recall leases that another client is waiting for. They are no longer renewed."""

    ids: tuple[LeaseId, ...]


class RevokeLeases(msgspec.Struct, frozen=True, array_like=True, tag=63):
    """Revoke recalled leases that have expired with their holders unresponsive. They no longer block others."""

    ids: tuple[LeaseId, ...]


LeaseOperation: TypeAlias = TakeLease | ReturnLeases | RecallLeases | RevokeLeases
