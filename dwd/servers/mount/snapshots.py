"""Serving the mount of a snapshot. It has no session and takes no leases, because its contents never change."""

import errno
from functools import partial

import attrs
from msgspec.structs import replace

from dwd.model.cluster_version import SPANNING_FEATURES
from dwd.model.errors import BadRequest, NamespaceRefusal, NotFound, NotPermitted, ProtocolMismatch, VolumeMismatch
from dwd.model.names import NAME_CHARACTERS_MAX
from dwd.model.partition_ids import partition_of
from dwd.model.scope import Scope
from dwd.servers.mount.handler import Handler
from dwd.servers.mount.inflight import Incoming
from dwd.servers.mount.queries import ImmediateQuery, reply_to
from dwd.servers.mount.services import MountServices
from dwd.statemachine.namespace import scopes
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_snapshot import snapshot_state
from dwd.storage.files.reader import FileReader
from dwd.wire import messages as wire


@attrs.frozen
class MountedSnapshot:
    """The snapshot that one connection reads."""

    services: MountServices
    state: State
    reader: FileReader

    def reply_to(self, request: wire.Request) -> wire.Reply | wire.EntryRows:
        """Return the reply to any request except a read. Raises NamespaceRefusal."""
        if isinstance(request, ImmediateQuery):
            return reply_to(self.services, self.state, request)
        if isinstance(request, wire.Barrier | wire.Goodbye):
            return wire.Acknowledged()
        raise NamespaceRefusal(errno.EROFS, "a snapshot is read-only")


class SnapshotHandler(Handler):
    """The role that OpenSnapshot selects."""

    _snapshot: MountedSnapshot | None = None

    @property
    def _state(self) -> State:
        return (self._snapshot or self._services.metadata).state

    def accepts(self, request: wire.Request) -> bool:  # noqa: ARG002
        """Allow everything once the snapshot is open. A change gets an error."""
        return self._snapshot is not None

    def _dispatch(self, incoming: Incoming) -> None:
        request, snapshot, responder = incoming.request, self._snapshot, self._responder
        if snapshot is None:
            assert isinstance(request, wire.OpenSnapshot)
            responder.start(incoming, self._open(request))
        elif isinstance(request, wire.Read):
            self.reads.read(incoming, request, snapshot.reader)
        elif isinstance(request, wire.MapReads):
            self.reads.start(incoming, partial(self._map_reads, incoming.correlation, request))
        elif isinstance(request, wire.ReportReads):
            self._services.maps.count(request.bytes_read)
            responder.reply(incoming.correlation, wire.Acknowledged())
        elif isinstance(request, wire.Access):
            responder.start(incoming, self._authorizer.access(snapshot.state, request))
        elif isinstance(request, wire.GetDataCertificate):
            responder.reply(incoming.correlation, self._authorizer.data_certificate())
        elif isinstance(request, wire.GetPartitionMap):
            responder.reply(incoming.correlation, self._authorizer.partition_map(request.start))
        else:
            responder.reply(incoming.correlation, snapshot.reply_to(request))

    async def _open(self, request: wire.OpenSnapshot) -> wire.Reply:
        authorizer, origin = self._authorizer, self._authorizer.origin
        client = self._services.mounts.gate.snapshot_reader(request.name[:NAME_CHARACTERS_MAX], origin.pid, origin.host)
        authorizer.enter_as(client, request.version)
        self._snapshot, opened = await open_snapshot(self._services, request, origin.scope)
        if authorizer.scope_guard is not None:
            authorizer.scope_guard.paths.partitions.snapshot = opened.id
        return replace(opened, welcome=authorizer.with_audit_policy(opened.welcome, request.version))


async def open_snapshot(
    services: MountServices, request: wire.OpenSnapshot, scope: Scope | None
) -> tuple[MountedSnapshot, wire.SnapshotOpened]:
    """Open a snapshot for a mount.

    Raises:
        NotFound: there is no snapshot with that name.
        VolumeMismatch: the snapshot that the mount was reading has been deleted.
        NotPermitted: the snapshot does not show which files are in the scope.
        BadRequest, Unreachable, Overloaded: the protocols differ, or the cluster has no leader.
    """
    if request.protocol != wire.PROTOCOL_VERSION:
        raise BadRequest(f"the mount uses protocol {request.protocol} and this daemon uses {wire.PROTOCOL_VERSION}")
    await services.mounts.loaded.wait()
    await services.metadata.refresh()
    live = services.metadata.state
    # Another group learns of the snapshot when a partition brings it, so it checks each request instead.
    volume_id = _find(live, request) if live.partitions.is_root else request.id
    state = snapshot_state(live, volume_id)
    if scope is not None and live.partitions.serves(partition_of(scope.root)):
        root = state.find_inode(scope.root)
        if root is None or not scopes.contains(live, scope, root):
            name = request.name[:NAME_CHARACTERS_MAX]
            raise NotPermitted(f"snapshot {name!r} is older than the quota that bounds this token's directory")
    identity = (wire.PROTOCOL_VERSION, services.mounts.volume, services.metadata.epoch)
    welcome = wire.Welcome(*identity, exclusive=True, orphans=(), available=0, version=live.version, scope=scope)
    return MountedSnapshot(services, state, services.reader.with_state(state)), wire.SnapshotOpened(volume_id, welcome)


def _find(root: State, request: wire.OpenSnapshot) -> int:
    name = request.name[:NAME_CHARACTERS_MAX]
    found = root.snapshots.by_volume_id.get(request.id) if request.id else root.snapshots.named(request.name)
    if found is None and request.id:
        raise VolumeMismatch(f"snapshot {name!r} has been deleted; unmount it")
    if found is None:
        raise NotFound(f"there is no snapshot named {name!r}; see `dwd snapshot ls`")
    if root.partitions.spans_groups and request.version < SPANNING_FEATURES:
        raise ProtocolMismatch("the snapshot spans groups, which the mount's release does not support; upgrade it")
    return found.volume_id
