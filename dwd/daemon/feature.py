"""The interface by which a self-contained feature, such as backup, attaches to a node."""

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeAlias, TypeVar, cast

import attrs
import msgspec

from dwd.codec.encryption import SecretKey
from dwd.daemon.config import ServeOptions
from dwd.daemon.peering import Peering
from dwd.model.errors import NotFound
from dwd.monitoring.sources import MonitoringSource
from dwd.operations.scheduler.scheduler import Scheduler
from dwd.partitions.groups import Groups
from dwd.partitions.paths import PartitionPaths
from dwd.partitions.survey import Survey
from dwd.security.audit.trail import AuditTrail
from dwd.servers.admin.leader_proxy import routed
from dwd.servers.admin.server import BoundAdminCommand, CommandObserver
from dwd.servers.admin.services import AdminServices
from dwd.servers.mount.services import MountServices
from dwd.storage.bricks.buckets import Buckets
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.maintenance.compaction import Compactor
from dwd.storage.maintenance.gc import GarbageCollector
from dwd.storage.maintenance.guarded_clock import GuardedClock
from dwd.storage.maintenance.quota_monitor import QuotaMonitor
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import ReadViews
from dwd.storage.segments.segments import Segments
from dwd.system.host.data_dir import DataDirectory
from dwd.wire.admin.command import AdminCommand, AnyAdminCommand, Request
from dwd.wire.admin.group_statistics import GroupStatistics
from dwd.wire.admin.reports import Report

_Report = TypeVar("_Report", bound=Report)
Task: TypeAlias = Callable[[], Awaitable[None]]


@attrs.frozen(kw_only=True)
class FeatureContext:
    """The resources and services of a node that features build on."""

    data_dir: DataDirectory
    locations: BrickLocations
    options: ServeOptions
    peering: Peering
    consensus: Consensus
    metadata: Metadata
    segments: Segments
    views: ReadViews
    garbage: GarbageCollector
    compactor: Compactor
    files: MountServices
    admin: AdminServices
    scheduler: Scheduler
    buckets: Buckets
    audit: AuditTrail
    groups: Groups  # this and the next two are used only in the root group
    survey: Survey
    paths: PartitionPaths
    quotas: QuotaMonitor
    clock: GuardedClock
    key: SecretKey | None = None  # the volume key, if the volume is encrypted
    standbys: list[str] = attrs.Factory(list)  # the connected hosts of a volume in PostgreSQL
    group_statistics: dict[int, GroupStatistics] = attrs.Factory(dict)  # the latest of each other group
    checkpointers: list[Task] = attrs.Factory(list)  # each writes a metadata checkpoint unless the newest is current


@attrs.frozen(kw_only=True)
class Feature:
    """What a feature adds to a node."""

    commands: Sequence[BoundAdminCommand] = ()  # each runs on the node that its `routing` names
    peer_commands: Sequence[BoundAdminCommand] = ()  # served to the other nodes, by any node
    observer: CommandObserver | None = None  # notified of every admin command
    guard: Callable[[AnyAdminCommand], None] | None = None  # may refuse any admin command
    wrap: Callable[[BoundAdminCommand], BoundAdminCommand] | None = None  # may replace the handler of any command
    monitoring: MonitoringSource = attrs.field(factory=MonitoringSource)
    at_start: Sequence[Task] = ()  # run on a standalone node before it serves; a failure prevents the start
    early_tasks: Sequence[Task] = ()  # run on every node from its start, even without a leader
    tasks: Sequence[Task] = ()  # run on every node, once it can serve
    leader_tasks: Sequence[Task] = ()
    fsck_tasks: Sequence[Task] = ()  # run during an offline fsck
    before_stop: Sequence[Task] = ()  # run when a clean stop begins, while changes can still be logged
    at_stop: Sequence[Task] = ()  # run after a clean stop, once the state store is flushed


def served_commands(features: Sequence[Feature], admin: AdminServices) -> list[BoundAdminCommand]:
    """Return the handlers of the features' commands, each routed to the node and group that run it."""
    commands = [routed(admin.cluster, command) for feature in features for command in feature.commands]
    for wrap in (feature.wrap for feature in features if feature.wrap is not None):
        commands = list(map(wrap, commands))
    return commands


async def run_command(
    features: Sequence[Feature], definition: AdminCommand[Request, _Report], **arguments: str
) -> _Report:
    """Run a command of another feature on this node."""
    for command in (command for feature in features for command in feature.commands):
        if command.definition.name == definition.name:
            return cast(
                "_Report", await command.perform(msgspec.Raw(msgspec.msgpack.encode(arguments)), lambda _: None)
            )
    raise NotFound(f"this node does not serve `{definition.name}`")
