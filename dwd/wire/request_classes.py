"""The classes of mount requests, and how much of each may be unanswered on one connection.

A mount sends a request only while its class has credit. The daemon stops reading a connection only when a class exceeds
its credit, so it reaches the renewals of such a mount however long the other requests wait. The credits are part of the
protocol and are not negotiated: a release may raise them in the daemon, but not in the mount alone.
"""

from enum import IntEnum
from typing import Final, NamedTuple, get_args

from dwd.model.space_grants import GRANT_BYTES_MAX
from dwd.model.units import MIB
from dwd.statemachine.schema.commands import PutLocks, ReclaimLease, RenewLocks, ReturnLeases
from dwd.wire import messages as wire


class RequestClass(IntEnum):
    """Requests that wait for the same things."""

    RENEWAL = 0  # keeps locks and leases, and is ordered after no other request
    WRITE_BACK = 1  # what a mount sends to give up a lease, for which the changes of other mounts may be waiting
    CHANGE = 2
    QUERY = 3
    READ = 4  # of file data


class Credit(NamedTuple):
    """A number of requests, and the total size of their frames."""

    requests: int
    bytes: int


CREDITS: Final = {
    RequestClass.RENEWAL: Credit(256, 2 * MIB),  # only the daemon applies this one
    RequestClass.WRITE_BACK: Credit(256, GRANT_BYTES_MAX + 16 * MIB),  # a write buffer and its metadata
    RequestClass.CHANGE: Credit(256, 112 * MIB),  # 100 kernel requests, each an append of 1 MiB
    RequestClass.QUERY: Credit(256, 16 * MIB),
    RequestClass.READ: Credit(1024, 2 * MIB),
}
_TYPES: Final[dict[RequestClass, tuple[type, ...]]] = {
    RequestClass.RENEWAL: (wire.Renew,),
    RequestClass.WRITE_BACK: (
        wire.Batch, wire.MarkedBatch, wire.Store, wire.Recalled, wire.Flushed, wire.ReportWriters,
    ),
    RequestClass.CHANGE: (wire.Mutate, wire.Barrier, wire.Release, wire.SetFence, wire.Goodbye, wire.ClaimJournal),
    RequestClass.QUERY: (
        wire.Hello, wire.OpenSnapshot, wire.OpenGroup, wire.OpenReader, wire.Confine, wire.Identify, wire.Lookup,
        wire.IdentifyLocal,
        wire.GetInode, wire.GetAccess, wire.ReadDirectory, wire.TryReadDirectory, wire.ReadTree, wire.ReadHashes,
        wire.GetXattr, wire.ListXattrs, wire.ListSnapshots, wire.FindData, wire.FindOldData, wire.GetFingerprints,
        wire.MapShards, wire.Locate, wire.VolumeSpace, wire.GetQuota, wire.GetPartitionQuota, wire.GetPartitionMap,
        wire.GetLock, wire.CheckFences, wire.Access, wire.Measured, wire.Spans, wire.GetJournalKey,
        wire.GetDataCertificate, wire.ReportReads,
    ),
    RequestClass.READ: (wire.Read, wire.ReadLocated, wire.ReadNeighbors, wire.MapReads, wire.MapNeighbors),
}  # fmt: skip
_CLASSES: Final = {kind: request_class for request_class, kinds in _TYPES.items() for kind in kinds}
if _unknown := set(get_args(wire.Request)) - _CLASSES.keys():
    raise TypeError(f"each request needs a class in {__name__}: {_unknown}")
_RENEWALS: Final = (RenewLocks(), ReturnLeases(()))  # the latter reports that a recalled lease is still being flushed
_ENDING_LEASES: Final = frozenset({ReturnLeases, ReclaimLease, PutLocks})


def class_of(request: wire.Request) -> RequestClass:
    """Return the class of a request."""
    if type(request) is wire.Mutate:
        if not request.stamp and request.operation in _RENEWALS:
            return RequestClass.RENEWAL
        if request.stamp or type(request.operation) in _ENDING_LEASES:
            return RequestClass.WRITE_BACK
    elif type(request) is wire.Store and request.append:
        return RequestClass.CHANGE
    return _CLASSES[type(request)]


class Balance:
    """The unused credit of one class on one connection."""

    __slots__ = ("_bytes", "_requests")

    def __init__(self, request_class: RequestClass) -> None:
        self._requests, self._bytes = CREDITS[request_class]

    @property
    def is_exceeded(self) -> bool:
        """Whether more has been taken than the class may have."""
        return self._requests < 0 or self._bytes < 0

    def covers(self, size: int) -> bool:
        """Return whether one more request of this many bytes stays within the credit."""
        return self._requests > 0 and self._bytes >= size

    def take(self, size: int) -> None:
        """Count a request."""
        self._requests -= 1
        self._bytes -= size

    def release(self, size: int) -> None:
        """Stop counting a request."""
        self._requests += 1
        self._bytes += size


def span_name(kind: type) -> str:
    """Return the name of a request type in traces. It does not depend on whether the mount has a local journal."""
    return (wire.Batch if kind is wire.MarkedBatch else kind).__name__
