"""Opening a node: its data directory, volume and services.

open_node() builds the components in dependency order and tears them down on exit.
"""

import logging
import secrets
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing
from functools import partial

import msgspec
import trio

from dwd.codec.volume_identity import VolumeIdentity
from dwd.daemon.cluster_mirroring import missing_cluster_directory, restore_cluster_directory
from dwd.daemon.config import ServeOptions, keep_choices
from dwd.daemon.create_volume import check_same, make_bricks, open_bricks, plan_for
from dwd.daemon.database_plan import DatabasePlan, checkpoint_identities, plan_database
from dwd.daemon.fips_check import check_fips
from dwd.daemon.ownership import Ownership, StandBy, refuse_to_stand_by
from dwd.daemon.peering import Peering
from dwd.daemon.recovery.bucket_guard import BucketGuard
from dwd.daemon.recovery.stale_metadata import check_unclaimed, outdated
from dwd.daemon.recovery.unfinished import check_finished
from dwd.daemon.unlocking import check_compression, unlock
from dwd.daemon.wiring import root
from dwd.daemon.wiring.hooks import Hooks
from dwd.daemon.wiring.node import Node
from dwd.daemon.wiring.resources import NodeResources
from dwd.model.cluster import FIRST_NODE
from dwd.model.errors import BadConfig, CorruptStore
from dwd.model.ids import BrickId, LogIndex
from dwd.monitoring.io.source_index import rows_fingerprint
from dwd.raft.node import Group, RaftNode
from dwd.raft.quorum import Voters
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.io.directory import BrickDirectory
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.consensus.replicas import LEASE_NS, Replicas
from dwd.storage.metastore.checkpoints import reached_index
from dwd.storage.metastore.discovery import DiscoveredVolume, find_startable, find_volume
from dwd.storage.metastore.diverged_file import check_not_diverged, mark_diverged
from dwd.storage.metastore.high_water_mark import HighWaterMarkFile
from dwd.storage.metastore.loader import OpenMetadata, open_metadata
from dwd.storage.metastore.snapshot_files import SnapshotFiles
from dwd.storage.metastore.sqlite_store import SqliteStore
from dwd.system.host.data_dir import DataDirectory
from dwd.system.host.key_source import remember
from dwd.system.host.version import program_version
from dwd.system.host.wall_clock import BootClock, SystemClock
from dwd.system.runtime.tracing import Tracing

_log = logging.getLogger("dwd.daemon")
_STOP_S_MAX = 20.0


@asynccontextmanager
async def open_node(
    options: ServeOptions, *, existing: bool = False, stand_by: StandBy = refuse_to_stand_by
) -> AsyncIterator[Node]:
    """Open the volume in a data directory, creating one if there is none and `existing` is false.

    If the log is in PostgreSQL and another daemon owns it, run `stand_by` until this one can take over.

    Raises:
        Refusal, Fault: the volume cannot be opened; existing data is unchanged.
    """
    # Validate before writing anything, including the lock file.
    check_fips(options)
    check_finished(options.data)
    database = plan_database(options)
    _, planned = find_or_plan(options, database, existing=existing)
    with closing(DataDirectory.open(options.data)) as data_dir, ExitStack() as stack:
        check_not_diverged(data_dir.path)
        if options.key is not None:  # it has been verified
            remember(data_dir.path, options.key)
        ownership = None if database is None else stack.enter_context(closing(Ownership(database, data_dir)))
        if database is not None and ownership is not None:
            await ownership.acquire(refuse_to_stand_by if database.leaves else stand_by)
            if database.leaves:
                if database.volume is not None:
                    async with _open_volume(data_dir, options, None, ownership) as node:
                        ownership.leave(node.identity)
                ownership = None
        async with _open_volume(data_dir, options, planned, ownership) as node:
            yield node


@asynccontextmanager
async def _open_volume(
    data_dir: DataDirectory, options: ServeOptions, planned: VolumeIdentity | None, ownership: Ownership | None
) -> AsyncIterator[Node]:
    async with AsyncExitStack() as stack:
        found = find_volume(options.data, options.brick_paths) or _begin_creation(data_dir, planned, options)
        identity = found.identity
        if found.held is not None and options.strict:
            check_same(identity, data_dir, options.bricks, options.brick_paths, options.protection)
        if not identity.made:
            make_bricks(data_dir, identity)
            data_dir.store.parent.mkdir(mode=0o700, exist_ok=True)
            if not data_dir.store.exists():
                SqliteStore.create(data_dir.store, identity.volume)
        elif found.held not in {None, identity}:
            _log.warning(
                "bricks of volume %s have changed paths; each was identified by its superblock", identity.volume.hex()
            )
            data_dir.put_identity(identity)
        bricks = open_bricks(data_dir, identity)
        for brick in bricks.values():
            stack.callback(brick.close)
        opened = stack.enter_context(open_metadata(data_dir, found, options.metadata_mirrors))
        restore_cluster_directory(data_dir, found)
        if found.held != identity:
            opened.mirrors.identity_changed(identity)
        made = msgspec.structs.replace(identity, made=True)
        node = await build_node(
            data_dir, made, bricks, opened, options, ownership, partial(root.connect, ownership=ownership)
        )
        stack.callback(node.bricks.close)
        if found.held not in {None, identity}:
            node.mounts.notices.append(
                "bricks have changed paths and were identified by their superblocks; see `dwd brick ls`"
            )
        if not data_dir.in_cluster and (
            problem := missing_cluster_directory(data_dir, node.mount_services.metadata.state)
        ):
            _log.warning("%s", problem)
            node.mounts.notices.append(problem)
        if not identity.made:
            data_dir.put_identity(made)
            opened.mirrors.identity_changed(made)
        async with running(node):
            yield node


@asynccontextmanager
async def running(node: Node) -> AsyncIterator[None]:
    """Run the features' first tasks before a block, and flush the state and run their last tasks after it."""
    for task in (task for feature in node.features for task in feature.at_start):
        await task()
    yield
    with trio.CancelScope(shield=True, deadline=trio.current_time() + _STOP_S_MAX):
        if not await node.consensus.try_flush():
            _log.warning("the disk is too full to write the state store; the next start replays the log")
            return
    await node.stopped()


def find_or_plan(
    options: ServeOptions, database: DatabasePlan | None, *, existing: bool = False
) -> tuple[DiscoveredVolume | None, VolumeIdentity | None]:
    """Unlock and return either the existing volume or the plan for a new one, and change no file.

    Raises:
        Refusal, Fault: the volume cannot be opened or created.
    """
    uploaded = [] if database is None else checkpoint_identities(database)
    if database is not None and database.attaches:
        _unlock(options, *uploaded)
        return None, None
    found = find_startable(options.data, options.brick_paths)
    if found is not None and found.identity.group:
        raise BadConfig(f"{options.data} belongs to a group; use the node's data directory, two levels above it")
    if found is not None:
        _unlock(options, found.identity, *uploaded)
    if found is None and existing:
        raise CorruptStore(f"{options.data} contains no volume")
    return found, None if found else msgspec.structs.replace(plan_for(options), database=database is not None)


def _unlock(options: ServeOptions, identity: VolumeIdentity, *copies: VolumeIdentity) -> None:
    unlock(options.data, options.key, identity, *copies)
    check_compression(identity, options)


def _begin_creation(data_dir: DataDirectory, planned: VolumeIdentity | None, options: ServeOptions) -> DiscoveredVolume:
    """Begin creating a new volume. Raises CorruptStore if an existing volume has just disappeared."""
    if planned is None:
        raise CorruptStore(f"the volume in {data_dir.path} disappeared while it was being opened")
    keep_choices(options)
    remember(data_dir.path, options.key)
    data_dir.put_identity(planned)
    return DiscoveredVolume(planned, None, None, planned)


def _raft_group(identity: VolumeIdentity, peering: Peering, options: ServeOptions, reached: LogIndex) -> Group:
    return Group(
        identity.node,
        Voters(frozenset({identity.node})) if identity.node == FIRST_NODE and not identity.group else None,
        witness=peering.is_witness,
        extra_timeouts=0 if peering.is_in_area(options.lead_in) else 1,
        lease_ns=LEASE_NS,
        may_be_paced=True,
        reached=reached,
    )


async def build_node(  # noqa: PLR0913, PLR0917 - connects the components
    data_dir: DataDirectory,
    identity: VolumeIdentity,
    local_bricks: Mapping[BrickId, BrickDirectory],
    opened: OpenMetadata,
    options: ServeOptions,
    ownership: Ownership | None,
    connect: Callable[[NodeResources, Hooks], Node],
) -> Node:
    """Replay the log onto the state store and connect the services."""
    store, recovery, policy = opened.store, opened.recovery, options.policy
    peering = Peering(data_dir.path, identity, SystemClock())
    brick_paths = [brick.path for brick in local_bricks.values()]
    group = _raft_group(identity, peering, options, reached_index(brick_paths, identity))
    raft = RaftNode(group, recovery, store.applied_index, secrets.randbelow)
    state = State(store)
    repository = SnapshotFiles(data_dir.snapshots, data_dir.store, identity.volume)
    high_water_mark = HighWaterMarkFile(data_dir.high_water_mark, data_dir.reserve)
    peer_calls, version = peering.others, f"{program_version()} {rows_fingerprint()}"
    replicas = Replicas(
        peer_calls,
        peer_calls,
        BootClock(),
        repository,
        options.snapshot_policy,
        high_water_mark=high_water_mark,
        version=version,
    )
    wal = opened.wal if ownership is None else ownership.wrap(opened.wal, identity)
    hooks, mark = Hooks(), partial(mark_diverged, data_dir.path)
    consensus = Consensus(
        raft, recovery.positions, wal, store, state, replicas, log_needed_from=hooks.log_needed_from, mark_diverged=mark
    )
    bucket_guard = BucketGuard(data_dir.path, identity, consensus, state, ownership)
    if consensus.alone:  # before anything is logged, or repeated starts would catch up
        check_unclaimed(brick_paths, identity)
        if raft.is_outdated:
            raise outdated(data_dir.path, identity, raft.log.last_index, group.reached)
        await bucket_guard.check(raft.log.last_index)
    elif not group.witness:
        await bucket_guard.cluster.check()
    consensus.start()
    level = options.cluster_level if peering.is_member else policy.level
    locations = BrickLocations(data_dir, identity, opened.mirrors.identity_changed, witness=group.witness)
    bricks = Bricks(level, identity.node)
    resources = NodeResources(
        data_dir=data_dir,
        locations=locations,
        local_bricks=local_bricks,
        bricks=bricks,
        opened=opened,
        options=options,
        peering=peering,
        consensus=consensus,
        state=state,
        tracing=Tracing(SystemClock(), options.tracing, f"{identity.volume.hex()[:8]}-{identity.node}"),
        bucket_guard=bucket_guard,
    )
    node = connect(resources, hooks)
    if options.strict and options.bucket is not None and state.exists:
        node.node_startup.check_bucket(options.bucket)
    if consensus.alone:
        await node.node_startup.perform(in_cluster=peering.is_member)
    return node
