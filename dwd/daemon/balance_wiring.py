"""Wiring of the metadata load balancer."""

import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from dwd.daemon.feature import Feature, FeatureContext
from dwd.gateways.admin.leader_proxy import with_the_leader
from dwd.gateways.admin.server import BoundAdminCommand, serve_verb
from dwd.model.errors import NotLeader
from dwd.monitoring.sources import MonitoringSource
from dwd.partitions.balance_commands import BalanceCommands
from dwd.partitions.balance_monitor import BalanceMonitor
from dwd.partitions.balance_store import BalanceStore
from dwd.partitions.balancer import Balancer
from dwd.partitions.cluster_balancing import ClusterBalancing
from dwd.partitions.controller import Controller
from dwd.statemachine.schema.records import NodeRecord
from dwd.wire.admin import balance as verbs
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.reports import Report

_RequestT = TypeVar("_RequestT", bound=Request)
_ReportT = TypeVar("_ReportT", bound=Report)


def connect(context: FeatureContext, controller: Controller) -> Feature:
    """Return the feature's commands, tasks and reports."""
    balancer = Balancer(
        node=context.places.identity.node,
        store=BalanceStore(context.metadata),
        balanced=ClusterBalancing(context.metadata, context.groups, context.survey, controller, context.paths),
        is_enabled=lambda: context.metadata.state.partitions.in_use,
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
