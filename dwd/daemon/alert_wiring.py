"""Wiring of alerts."""

from collections.abc import Awaitable, Callable
from functools import cache
from typing import TypeVar

from dwd.alerting.commands import AlertCommands
from dwd.alerting.dispatcher import Dispatcher
from dwd.alerting.engine import Engine
from dwd.alerting.io.state_file import StateFile
from dwd.alerting.io.transport import NetworkTransport
from dwd.alerting.observer import Observer
from dwd.alerting.peers import MERGE, OBSERVE, Peers
from dwd.alerting.replica import Replica
from dwd.alerting.reports import AlertReports
from dwd.alerting.settings import RECEIVERS, RULES, AlertSettings
from dwd.alerting.setup_commands import SetupCommands
from dwd.daemon.feature import Feature, FeatureContext
from dwd.gateways.admin.server import BoundAdminCommand, serve_verb
from dwd.host.data_dir import ALERTS
from dwd.host.wall_clock import SystemClock
from dwd.model.errors import NotServed, Unreachable
from dwd.monitoring.sources import MonitoringSource
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.protection_commands import PutDocument
from dwd.wire.admin import alerts as verbs
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.reports import Report

_RequestT = TypeVar("_RequestT", bound=Request)
_ReportT = TypeVar("_ReportT", bound=Report)


def connect(context: FeatureContext) -> Feature:
    """Return the feature's commands, tasks and reports."""
    engine = _engine(context)
    replica, peers, consensus = engine.replica, engine.peers, context.consensus
    commands, setup = AlertCommands(replica, engine), SetupCommands(engine.settings, replica, engine.dispatcher)
    reports = AlertReports(replica, engine.dispatcher)

    def applied(command: Command, _: Outcome) -> None:
        if type(command.operation) is PutDocument and command.operation.kind in {RULES, RECEIVERS}:
            engine.wake()

    def served(
        verb: AdminCommand[_RequestT, _ReportT], handler: Callable[[_RequestT], Awaitable[_ReportT]]
    ) -> BoundAdminCommand:
        async def perform(request: _RequestT) -> _ReportT:
            if not peers.is_witness():
                return await handler(request)
            if verb not in {one.verb for one in forwarded}:
                raise NotServed(f"a witness keeps no alert settings; run `dwd {verb.name}` on another node")
            if consensus.leader in {0, engine.observer.node}:
                raise Unreachable("a witness keeps no alerts, and there is no leader to ask; use another node")
            return await peers.call(consensus.leader, verb, request)

        return serve_verb(verb, lambda request, _: perform(request))

    forwarded: tuple[BoundAdminCommand, ...] = (  # a witness sends these to the leader
        served(verbs.ALERT_LS, commands.list_alerts),
        served(verbs.ALERT_HISTORY, commands.history),
        served(verbs.ALERT_ACK, commands.acknowledge),
        served(verbs.ALERT_SILENCE, commands.silence),
        served(verbs.ALERT_UNSILENCE, commands.unsilence),
        served(verbs.ALERT_RULES, setup.rules),
        served(verbs.RECEIVER_LS, setup.receivers),
    )
    consensus.on_applied.append(applied)
    return Feature(
        commands=(
            *forwarded,
            served(verbs.RULE_SET, setup.set_rule),
            served(verbs.RULE_RM, setup.remove_rule),
            served(verbs.RECEIVER_ADD, setup.add_receiver),
            served(verbs.RECEIVER_RM, setup.remove_receiver),
            served(verbs.ALERT_TEST, setup.test),
        ),
        peer_commands=(
            *forwarded,
            serve_verb(OBSERVE, lambda request, _: peers.serve_observe(request)),
            serve_verb(MERGE, lambda request, _: peers.serve_merge(request)),
        ),
        monitoring=MonitoringSource(reports.symptoms, reports.readings, reports.rows, alerts=commands.current),
        early_tasks=(engine.run,),
        before_stop=(replica.save,),
    )


def _engine(context: FeatureContext) -> Engine:
    identity, admin, consensus = context.places.identity, context.admin, context.consensus
    replica = Replica(StateFile(context.folder.path / ALERTS, context.key), SystemClock())
    observer = Observer(identity.node, admin.health, admin.measuring.readings, lambda: consensus.leads)
    return Engine(
        settings=AlertSettings(context.metadata, replica, context.files.mounts.loaded.is_set),
        replica=replica,
        observer=observer,
        peers=Peers(
            metadata=context.metadata,
            replica=replica,
            observer=observer,
            is_witness=cache(lambda: context.peering.is_witness),  # it may read a file
            ask_node=context.peering.others.answer_of,
        ),
        dispatcher=Dispatcher(
            node=identity.node,
            volume=identity.volume.hex(),
            replica=replica,
            transport=NetworkTransport(),
            requires_tls=lambda: admin.users.access_rules().requires_tls,
        ),
        knows_leader=lambda: bool(consensus.leader),
    )
