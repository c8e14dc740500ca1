"""Wiring of the metadata load balancer."""

import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from dwd.daemon.feature import Feature, FeatureContext
from dwd.gateways.admin.leader_proxy import with_the_leader
from dwd.gateways.admin.server import BoundAdminCommand, serve_verb
from dwd.model.cluster import NodeAdminState
from dwd.model.errors import NotLeader, NotServed
from dwd.monitoring.sources import MonitoringSource
from dwd.partitions.balance_commands import BalanceCommands
from dwd.partitions.balance_monitor import BalanceMonitor
from dwd.partitions.balance_store import BalanceStore
from dwd.partitions.balancer import Balancer
from dwd.partitions.core.load import Action, ClusterLoad, GroupLoad, NodeCapacity
from dwd.partitions.ports import Balanced
from dwd.statemachine.schema.records import NodeRecord
from dwd.wire.admin import balance as verbs
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.reports import Report

_RequestT = TypeVar("_RequestT", bound=Request)
_ReportT = TypeVar("_ReportT", bound=Report)


def connect(context: FeatureContext, balanced: Balanced, is_enabled: Callable[[], bool]) -> Feature:
    """Return the feature's commands, tasks and reports. `is_enabled` tells whether the volume has partitions."""
    balancer = Balancer(
        node=context.places.identity.node,
        store=BalanceStore(context.metadata),
        balanced=balanced,
        is_enabled=is_enabled,
        node_count=lambda: max(len(_full_nodes(context)), 1),
        now=time.time,
    )
    commands, monitor = BalanceCommands(balancer), BalanceMonitor(balancer)

    def on_leader(
        verb: AdminCommand[_RequestT, _ReportT], handler: Callable[[_RequestT], Awaitable[_ReportT]]
    ) -> BoundAdminCommand:
        async def perform(request: _RequestT) -> _ReportT:
            if not context.consensus.leads:
                raise NotLeader(f"node {balancer.node} is not the leader")
            return await handler(request)

        return serve_verb(verb, lambda request, _: perform(request))

    served = [
        on_leader(verbs.BALANCE_MODE, commands.mode),
        on_leader(verbs.BALANCE_PLAN, commands.plan),
        on_leader(verbs.BALANCE_HISTORY, commands.history),
    ]
    return Feature(
        commands=with_the_leader(context.admin.cluster, served),
        peer_commands=served,
        monitoring=MonitoringSource(monitor.symptoms, monitor.readings, monitor.rows),
        leader_tasks=(balancer.run,),
    )


def _full_nodes(context: FeatureContext) -> list[NodeRecord]:
    """Return the nodes that can run groups. A standalone node has no record."""
    return [node for node in context.metadata.state.nodes() if node.is_present and not node.witness]


class RootGroupOnly:
    """The `Balanced` of a volume without partitions."""

    def __init__(self, context: FeatureContext) -> None:
        self._context = context

    async def observe(self) -> ClusterLoad:
        """Return the nodes and the root group."""
        consensus, is_heard = self._context.consensus, self._context.peering.is_heard
        nodes = tuple(
            NodeCapacity(
                one.id, one.name, one.zone, one.rack, 1, one.standing is NodeAdminState.ACTIVE and is_heard(one.id)
            )
            for one in _full_nodes(self._context)
        )
        replicas = tuple(node.id for node in nodes)
        root = GroupLoad(0, replicas, tuple(filter(consensus.members.votes, replicas)), consensus.leader, ())
        return ClusterLoad(nodes, (root,), 1)

    async def perform(self, action: Action) -> None:
        """Raise NotServed."""
        raise NotServed(f"group {action.group} cannot be changed, because the volume has no partitions")
