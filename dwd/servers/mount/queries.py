"""Helpers for mount requests: queries served from the metadata state, and replies."""

import errno
from collections.abc import Callable
from operator import attrgetter
from typing import Final, TypeAlias, assert_never

from dwd.model.cluster import ReadLevel
from dwd.model.errors import DwError, NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.limits import NEIGHBOR_BYTES_MAX, NEIGHBORHOOD_BYTES
from dwd.servers.mount.services import MountServices
from dwd.statemachine.geo.missing_data import is_being_copied
from dwd.statemachine.geo.realms import is_read_only
from dwd.statemachine.namespace import allocation, queries
from dwd.statemachine.schema.outcomes import Done, Outcome
from dwd.statemachine.schema.records import QuotaRecord
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_snapshot import directory_versions
from dwd.storage.files.fingerprints import fingerprints
from dwd.wire import messages as wire

_NUMBER: Final = attrgetter("number")
# The requests served from the state, each with the inode whose read level applies.
QUERIES: Final[dict[type[wire.Request], Callable[[wire.Request], InodeNumber]]] = {
    wire.Lookup: attrgetter("parent"),
    **dict.fromkeys((wire.GetInode, wire.ReadDirectory, wire.GetXattr, wire.ListXattrs, wire.Read), _NUMBER),
    wire.TryReadDirectory: _NUMBER,
    wire.GetAccess: _NUMBER,
    wire.ListSnapshots: _NUMBER,
    wire.MapShards: _NUMBER,
    wire.MapReads: _NUMBER,
    wire.Locate: _NUMBER,
    wire.ReadLocated: _NUMBER,
    wire.ReadHashes: _NUMBER,
    wire.ReadTree: _NUMBER,
    wire.ReadNeighbors: _NUMBER,
    wire.MapNeighbors: _NUMBER,
    wire.FindData: _NUMBER,
    wire.FindOldData: _NUMBER,
    wire.GetFingerprints: _NUMBER,
    wire.VolumeSpace: lambda _: ROOT,
}
_STRONG: Final = frozenset(
    {wire.ReadTree, wire.Renew, wire.GetLock, wire.GetQuota, wire.GetPartitionQuota, wire.GetPartitionMap}
)


ImmediateQuery: TypeAlias = (
    wire.Lookup
    | wire.GetInode
    | wire.ReadDirectory
    | wire.ReadHashes
    | wire.GetXattr
    | wire.ListXattrs
    | wire.ListSnapshots
    | wire.FindData
    | wire.VolumeSpace
    | wire.GetQuota
)


def level_of(services: MountServices, request: wire.Request) -> ReadLevel | None:
    """Return the read level that a request requires, or None if the current state will do."""
    inode_of = QUERIES.get(type(request))
    if inode_of is not None and type(request) is not wire.ReadTree:  # a subdirectory may have a stricter level
        return services.freshness.level(inode_of(request))
    return ReadLevel.STRONG if type(request) in _STRONG else None


def reply_to(services: MountServices, state: State, query: ImmediateQuery) -> wire.Reply | wire.EntryRows:  # noqa: C901, PLR0911, PLR0912
    """Return the reply to a query from the current state or a snapshot's. Raises NamespaceRefusal."""
    match query:
        case wire.Lookup(parent=parent, name=name):
            return wire.Found(queries.lookup(state, parent, name))
        case wire.GetInode(number=number):
            inode = state.find_inode(number)
            return wire.Found(inode, inode is not None and is_read_only(state, inode))
        case wire.ReadDirectory():
            return wire.EntryRows(*queries.list_rows(state, query.number, query.cookie, query.entries_max))
        case wire.ReadHashes(number=number, start=start):
            return wire.Hashes(*queries.list_hashes(state, number, start), state.volume.seed)
        case wire.GetXattr(number=number, name=name):
            value = state.find_xattr(state.inode(number).number, name)
            return failed(NamespaceRefusal(errno.ENODATA)) if value is None else wire.Value(value)
        case wire.ListXattrs(number=number):
            return wire.Names(tuple(queries.list_xattrs(state, number)))
        case wire.ListSnapshots(number=number):
            return wire.SnapshotVersions(tuple(directory_versions(services.metadata.state, number)))
        case wire.GetFingerprints():
            return fingerprints(state, services.mounts.volume + services.reader.fingerprint_secret, query)
        case wire.FindData(number=number, offset=offset):
            file, until = state.inode(number), query.until if isinstance(query, wire.FindOldData) else 0
            if is_being_copied(state, file):  # its gaps are not holes
                start = min(offset, file.size)
                return wire.DataRun(start, start if until else file.size, complete=True)
            return wire.DataRun(*allocation.find_data(state, file, offset, until))
        case wire.VolumeSpace():
            return wire.Space(services.space.total(), services.space.free(), services.space.inodes())
        case wire.GetQuota(project=project):
            return _usage(state.quotas.by_id.get(project) if state is services.metadata.state else None)
        case _:
            assert_never(query)


def _usage(quota: QuotaRecord | None) -> wire.QuotaUsage:
    if quota is None:
        return wire.QuotaUsage(exists=False)
    counters = (quota.total_bytes, quota.total_inodes, quota.orphan_bytes)
    return wire.QuotaUsage(True, quota.bytes_max, quota.inodes_max, *counters)  # noqa: FBT003


def changed(outcome: Outcome) -> wire.Reply:
    """Convert an outcome to a mount protocol reply."""
    return wire.Changed(outcome) if isinstance(outcome, Done) else failed(NamespaceRefusal(outcome.number))


def brings(query: wire.Request) -> int:
    """Return the number of payload bytes to reserve for a query."""
    if isinstance(query, wire.ReadNeighbors):
        return NEIGHBORHOOD_BYTES + NEIGHBOR_BYTES_MAX
    return query.length if isinstance(query, wire.Read) else 0


def failed(failure: DwError) -> wire.Failed:
    """Convert an error to a mount protocol reply."""
    number = failure.number if isinstance(failure, NamespaceRefusal) else failure.errno
    return wire.Failed(failure.code, number, str(failure))
