"""Wiring of the metadata load balancer."""

from dwd.daemon.feature import Feature
from dwd.model.units import NS_PER_S
from dwd.monitoring.sources import MonitoringSource
from dwd.partitions.balance_commands import BalanceCommands
from dwd.partitions.balance_monitor import BalanceMonitor
from dwd.partitions.balance_store import BalanceStore
from dwd.partitions.balancer import Balancer
from dwd.partitions.cluster_balancing import ClusterBalancing
from dwd.partitions.controller import Controller
from dwd.partitions.groups import Groups
from dwd.partitions.paths import PartitionPaths
from dwd.partitions.survey import Survey
from dwd.servers.admin.server import bind
from dwd.statemachine.schema.records import NodeRecord
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.metadata.metadata import Metadata
from dwd.system.host.wall_clock import SystemClock
from dwd.wire.admin import balance as commands_balance


def connect(
    locations: BrickLocations,
    metadata: Metadata,
    groups: Groups,
    survey: Survey,
    partition_paths: PartitionPaths,
    controller: Controller,
) -> Feature:
    """Return the feature's commands, tasks and reports."""
    balancer = Balancer(
        node=locations.identity.node,
        store=BalanceStore(metadata),
        balanced=ClusterBalancing(metadata, groups, survey, controller, partition_paths),
        is_enabled=lambda: metadata.state.partitions.in_use,
        node_count=lambda: max(len(_full_nodes(metadata)), 1),
        now=lambda: SystemClock().now_ns() / NS_PER_S,
    )
    commands, monitor = BalanceCommands(balancer), BalanceMonitor(balancer)

    return Feature(
        commands=(
            bind(commands_balance.BALANCE_MODE, lambda request, _: commands.mode(request)),
            bind(commands_balance.BALANCE_PLAN, lambda request, _: commands.plan(request)),
            bind(commands_balance.BALANCE_HISTORY, lambda request, _: commands.history(request)),
        ),
        monitoring=MonitoringSource(monitor.symptoms, monitor.readings, monitor.rows),
        leader_tasks=(balancer.run,),
    )


def _full_nodes(metadata: Metadata) -> list[NodeRecord]:
    """Return the nodes that can run groups. A standalone node has no record."""
    return [node for node in metadata.state.nodes() if node.is_present and not node.witness]
