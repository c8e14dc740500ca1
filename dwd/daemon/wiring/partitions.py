"""Wiring of partitions in the root group: the control of other groups, their processes, and the commands."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Generic, TypeVar

import attrs
import msgspec
import trio

from dwd.codec.encryption import SecretKey
from dwd.daemon.config import ServeOptions
from dwd.daemon.feature import Feature
from dwd.daemon.group_host import NodeGroupHost
from dwd.daemon.peering import Peering
from dwd.daemon.wiring import operations
from dwd.daemon.wiring.hooks import Hooks
from dwd.daemon.wiring.partition_access import check_for_group
from dwd.model.cluster_version import PARTITIONS
from dwd.model.errors import DwError, NotLeader, Refusal, Unreachable
from dwd.model.escaping import shown_text
from dwd.monitoring.overview import Overview
from dwd.monitoring.sources import MonitoringSource
from dwd.partitions.commands import PartitionCommands
from dwd.partitions.controller import Controller
from dwd.partitions.core import directory
from dwd.partitions.fan_out import FanOut
from dwd.partitions.feature_sync import FeatureSync
from dwd.partitions.groups import GROUP_DOCUMENTS, Groups
from dwd.partitions.jobs import Jobs, follow
from dwd.partitions.monitor import PartitionMonitor
from dwd.partitions.paths import PartitionPaths
from dwd.partitions.supervisor import Supervisor
from dwd.partitions.survey import Survey
from dwd.partitions.totals import GroupTotals, TotalsCollector
from dwd.servers.admin.server import BoundAdminCommand, ShowProgress, bind
from dwd.servers.mount.services import MountServices
from dwd.statemachine.schema.commands import (
    Command,
    PutBrick,
    PutNode,
    RaiseVersion,
    Rename,
    SetVolumeReadLevel,
    UseToken,
)
from dwd.statemachine.schema.keys import TRASH_SETTINGS
from dwd.statemachine.schema.outcomes import Done, Outcome
from dwd.statemachine.schema.partition_commands import (
    EnablePartitions,
    EndBarrier,
    PlanMove,
    PublishMove,
    RemovePartitionStub,
)
from dwd.statemachine.schema.protection_commands import DeleteSnapshot, PutDocument
from dwd.statemachine.schema.quota_commands import DropQuota, PutQuota
from dwd.storage.bricks.ejector import Ejector
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.files.mounts import Mounts
from dwd.storage.maintenance.throttle import BackgroundThrottle
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.host.data_dir import DataDirectory
from dwd.wire.admin import partitions as commands_partitions
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.group_statistics import SYNC, TOTALS, GroupStatistics
from dwd.wire.admin.protocol import decode_report
from dwd.wire.admin.reports import Report

_Request = TypeVar("_Request", bound=Request)
_Report = TypeVar("_Report", bound=Report)
_SHARED = frozenset({PutBrick, PutNode, UseToken, RaiseVersion, SetVolumeReadLevel})  # what SyncGroup passes on
_SPANNING = frozenset({DeleteSnapshot, EndBarrier, PutQuota, DropQuota, PublishMove})  # what FeatureSync passes on
_ELECTION_S_MAX = 5.0
_RETRIES_MAX = 4
_RETRY_S = 2.0  # normally enough for an election


def connect(
    hooks: Hooks,
    data_dir: DataDirectory,
    locations: BrickLocations,
    options: ServeOptions,
    volume_key: SecretKey | None,
    peering: Peering,
    consensus: Consensus,
    metadata: Metadata,
    segments: Segments,
    files: MountServices,
    throttle: BackgroundThrottle,
    node_overview: Overview,
    groups: Groups,
    survey: Survey,
    partition_paths: PartitionPaths,
    group_statistics: dict[int, GroupStatistics],
    controller: Controller,
) -> tuple[Feature, Feature]:
    """Return the feature of partitions, and the one that extends the other commands and reports to all groups."""
    mounts = files.mounts
    host = NodeGroupHost(
        data_dir,
        locations,
        options,
        volume_key,
        peering,
        consensus,
        metadata,
        segments,
        files.auditing,
        throttle,
        groups,
    )
    supervisor = Supervisor(metadata, groups, host, lambda: metadata.state.partitions.in_use)
    has_database, older = (
        locations.identity.database,
        partial(_older_mounts, peering, consensus, metadata, files.mounts),
    )
    commands = PartitionCommands(metadata, mounts, groups, survey, controller, partition_paths, has_database, older)
    jobs, monitor = Jobs(commands), PartitionMonitor(metadata.state, groups, survey)
    hooks.partition_map.fill(lambda start: directory.map_from(metadata.state, groups.placements(), start))
    hooks.connect_mount.fill(groups.connect_mount)
    features = FeatureSync(metadata, groups)
    sync = _LeaderCommand(peering, consensus, SYNC, lambda _: features.synchronize())
    fan_out = FanOut(metadata, groups, partition_paths)
    ejector = Ejector(metadata, segments.brick_set, segments.protection)
    collect = _LeaderCommand(
        peering, consensus, TOTALS, TotalsCollector(fan_out, commands.busiest, ejector.eject).handle
    )
    totals = GroupTotals(
        fan_out, collect.request_now, group_statistics, is_dormant=lambda: segments.brick_set.is_presuming
    )
    watcher = _Watcher(metadata, files.mounts, groups, controller, supervisor, totals, fan_out, features)
    consensus.on_applied.append(watcher.applied)
    consensus.on_replaced.append(watcher.groups_changed)

    async def supervise() -> None:
        with closing(groups):
            await supervisor.run()

    async def own_older_mounts(_: Request, __: ShowProgress) -> commands_partitions.OlderMountsReport:
        return commands_partitions.OlderMountsReport(labels=_own_older_mounts(files.mounts))

    leader_commands = (
        _LeaderCommand(peering, consensus, commands_partitions.PARTITION_ENABLE, commands.enable),
        _LeaderCommand(peering, consensus, commands_partitions.PARTITION_LS, commands.show),
        _LeaderCommand(peering, consensus, commands_partitions.PARTITION_WEIGH, commands.weigh),
    )
    job = _LeaderCommand(peering, consensus, commands_partitions.PARTITION_JOB, jobs.handle)
    feature = Feature(
        commands=(
            *(command.for_callers() for command in leader_commands),
            bind(commands_partitions.PARTITION_ACCESS, lambda request, _: check_for_group(files, request)),
            bind(
                commands_partitions.PARTITION_SPLIT,
                lambda request, show: follow(job.request, commands_partitions.JobRequest(split=request), show),
            ),
            bind(
                commands_partitions.PARTITION_MOVE,
                lambda request, show: follow(job.request, commands_partitions.JobRequest(move=request), show),
            ),
        ),
        peer_commands=(
            *(command.for_peers() for command in (*leader_commands, job, collect, sync)),
            bind(commands_partitions.OLDER_MOUNTS, own_older_mounts),
        ),
        monitoring=MonitoringSource(lambda: (*supervisor.symptoms(), *monitor.symptoms()), monitor.readings),
        early_tasks=(supervise,),
        leader_tasks=(controller.run, jobs.run, features.run),
        fsck_tasks=(supervise,),
        before_stop=(supervisor.stop,),
    )
    return feature, operations.connect(
        hooks,
        peering,
        consensus,
        metadata,
        segments,
        files,
        node_overview,
        fan_out,
        totals,
        partial(sync.request, Request()),
    )


@attrs.frozen
class _LeaderCommand(Generic[_Request, _Report]):
    """A command that the leader performs."""

    _peering: Peering
    _consensus: Consensus
    command: AdminCommand[_Request, _Report]
    perform: Callable[[_Request], Awaitable[_Report]]

    async def request(self, request: _Request) -> _Report:
        consensus = self._consensus
        with trio.move_on_after(_ELECTION_S_MAX):
            await consensus.status.until(lambda: consensus.leads or consensus.leader not in {0, consensus.node_id})
        if consensus.leads:
            return await self.perform(request)
        reply = await self._peering.request(self.command.name, msgspec.msgpack.encode(request))
        return decode_report(self.command, msgspec.Raw(reply))

    async def request_now(self, request: _Request) -> _Report:
        """Do not wait for an election."""
        consensus = self._consensus
        if not consensus.leads and consensus.leader in {0, consensus.node_id}:
            raise NotLeader("the root group has no leader")
        return await self.request(request)

    def for_callers(self) -> BoundAdminCommand:
        """Return the command, which must be idempotent, because it is repeated if the leader fails or changes."""

        async def perform(request: _Request, _: ShowProgress) -> _Report:
            for _attempt in range(_RETRIES_MAX):
                with suppress(NotLeader, Unreachable):
                    return await self.request(request)
                await trio.sleep(_RETRY_S)
                if not self._consensus.leader:  # the last attempt waits for one
                    break
            return await self.request(request)

        return bind(self.command, perform)

    def for_peers(self) -> BoundAdminCommand:
        async def perform(request: _Request, _: ShowProgress) -> _Report:
            if not self._consensus.leads:
                raise NotLeader(f"node {self._consensus.node_id} is not the leader; try again")
            return await self.perform(request)

        return bind(self.command, perform)


@attrs.frozen
class _Watcher:
    """Notifies the services of the applied commands that concern them."""

    _metadata: Metadata
    _mounts: Mounts
    _groups: Groups
    controller: Controller
    supervisor: Supervisor
    totals: GroupTotals
    fan_out: FanOut
    features: FeatureSync

    def applied(self, command: Command, outcome: Outcome) -> None:
        operation, kind = command.operation, type(command.operation)
        if kind is RemovePartitionStub and not isinstance(outcome, Done):  # its pin may be outdated
            self.features.wake.set()
        if not self._metadata.state.partitions.in_use or not isinstance(outcome, Done):
            return
        if kind in _SPANNING:
            self.features.wake.set()
        if kind is EnablePartitions or (isinstance(operation, PutDocument) and operation.kind == GROUP_DOCUMENTS):
            self.groups_changed()
        elif isinstance(operation, PlanMove):
            self.fan_out.attempts[operation.partition] += 1
        elif kind in {PublishMove, RemovePartitionStub}:
            self.totals.changed()
            self._mounts.announce_partitions()
        elif isinstance(operation, Rename) and operation.parent != operation.new_parent:
            if any(inode.is_stub for inode in outcome.inodes):
                self._mounts.announce_partitions()
        elif kind in _SHARED or (isinstance(operation, PutDocument) and operation.kind == TRASH_SETTINGS):
            self.controller.wake()

    def groups_changed(self) -> None:
        self._groups.changed()
        self.controller.wake()
        self.supervisor.wake()
        self.totals.changed()
        if self._metadata.state.partitions.in_use:
            self._mounts.announce_partitions()


def _own_older_mounts(mounts: Mounts) -> tuple[str, ...]:
    connected = (mount for mount in mounts.all() if mount.peer is not None)
    return tuple(shown_text(mount.label) for mount in connected if mount.version < PARTITIONS)


async def _older_mounts(peering: Peering, consensus: Consensus, metadata: Metadata, mounts: Mounts) -> Sequence[str]:
    """Return the mounts of all nodes that could not use a partitioned volume. Raises Refusal if a node is offline."""
    labels = list(_own_older_mounts(mounts))
    for node in list(metadata.state.nodes()):
        if node.is_present and node.id != consensus.node_id:
            try:
                reply = await peering.others.run_on_node(
                    node.id, commands_partitions.OLDER_MOUNTS.name, msgspec.msgpack.encode({})
                )
            except DwError as failure:
                raise Refusal(
                    f"every node must be online to check its mounts, but {node.name} is not: {failure}"
                ) from failure
            labels += (
                f"{node.name}:{label}"
                for label in decode_report(commands_partitions.OLDER_MOUNTS, msgspec.Raw(reply)).labels
            )
    return labels
