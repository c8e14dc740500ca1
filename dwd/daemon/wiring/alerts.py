"""Wiring of alerts."""

from collections.abc import Awaitable, Callable
from functools import cache
from typing import TypeVar

from dwd.cluster.voter_choice import VOTERS_MAX
from dwd.codec.encryption import SecretKey
from dwd.daemon.feature import Feature
from dwd.daemon.peering import Peering
from dwd.model.errors import NotServed, Unreachable
from dwd.monitoring.alerting.commands import AlertCommands
from dwd.monitoring.alerting.dispatcher import Dispatcher
from dwd.monitoring.alerting.engine import Engine
from dwd.monitoring.alerting.io.state_file import StateFile
from dwd.monitoring.alerting.io.transport import NetworkTransport
from dwd.monitoring.alerting.observer import Observer
from dwd.monitoring.alerting.peers import MERGE, OBSERVE, Peers
from dwd.monitoring.alerting.replica import Replica
from dwd.monitoring.alerting.reports import AlertReports
from dwd.monitoring.alerting.settings import RECEIVERS, RULES, AlertSettings
from dwd.monitoring.alerting.setup_commands import SetupCommands
from dwd.monitoring.sources import MonitoringSource
from dwd.servers.admin.server import BoundAdminCommand, bind
from dwd.servers.admin.services import AdminServices
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.protection_commands import PutDocument
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.files.mounts import Mounts
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.host.data_dir import ALERTS, DataDirectory
from dwd.system.host.wall_clock import SystemClock
from dwd.wire.admin import alerts as commands_alerts
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.reports import Report

_RequestT = TypeVar("_RequestT", bound=Request)
_ReportT = TypeVar("_ReportT", bound=Report)

_ELECTION_S = 3.0  # until then, polling all nodes would only delay an election


def connect(
    data_dir: DataDirectory,
    locations: BrickLocations,
    volume_key: SecretKey | None,
    peering: Peering,
    consensus: Consensus,
    metadata: Metadata,
    segments: Segments,
    mounts: Mounts,
    admin: AdminServices,
) -> Feature:
    """Return the feature's commands, tasks and reports."""
    engine = _engine(data_dir, locations, volume_key, peering, consensus, metadata, segments, mounts, admin)
    replica, peers = engine.replica, engine.peers
    commands, setup = AlertCommands(replica, engine), SetupCommands(engine.settings, replica, engine.dispatcher)
    reports = AlertReports(replica, engine.dispatcher)

    def applied(command: Command, _: Outcome) -> None:
        if type(command.operation) is PutDocument and command.operation.kind in {RULES, RECEIVERS}:
            engine.wake()

    def served(
        command: AdminCommand[_RequestT, _ReportT], handler: Callable[[_RequestT], Awaitable[_ReportT]]
    ) -> BoundAdminCommand:
        async def perform(request: _RequestT) -> _ReportT:
            if not peers.is_witness():
                return await handler(request)
            if command not in {command.definition for command in forwarded}:
                raise NotServed(f"a witness keeps no alert settings; run `dwd {command.name}` on another node")
            if consensus.leader in {0, engine.observer.node}:
                raise Unreachable("a witness keeps no alerts, and there is no leader to ask; use another node")
            return await peers.call(consensus.leader, command, request)

        return bind(command, lambda request, _: perform(request))

    forwarded: tuple[BoundAdminCommand, ...] = (  # a witness sends these to the leader
        served(commands_alerts.ALERT_LS, commands.list_alerts),
        served(commands_alerts.ALERT_HISTORY, commands.history),
        served(commands_alerts.ALERT_ACK, commands.acknowledge),
        served(commands_alerts.ALERT_SILENCE, commands.silence),
        served(commands_alerts.ALERT_UNSILENCE, commands.unsilence),
        served(commands_alerts.ALERT_RULES, setup.rules),
        served(commands_alerts.RECEIVER_LS, setup.receivers),
    )
    consensus.on_applied.append(applied)
    return Feature(
        commands=(
            *forwarded,
            served(commands_alerts.RULE_SET, setup.set_rule),
            served(commands_alerts.RULE_RM, setup.remove_rule),
            served(commands_alerts.RECEIVER_ADD, setup.add_receiver),
            served(commands_alerts.RECEIVER_RM, setup.remove_receiver),
            served(commands_alerts.ALERT_TEST, setup.test),
        ),
        peer_commands=(
            *forwarded,
            bind(OBSERVE, lambda request, _: peers.serve_observe(request)),
            bind(MERGE, lambda request, _: peers.serve_merge(request)),
        ),
        monitoring=MonitoringSource(reports.symptoms, reports.readings, reports.rows, alerts=commands.current),
        early_tasks=(engine.run,),
        before_stop=(replica.save,),
    )


def _defers(peering: Peering, consensus: Consensus, segments: Segments) -> bool:
    """Return whether a dormant node leaves alerts to others. Only the first few stand in if all voters are lost."""
    members = consensus.members
    if not segments.brick_set.is_presuming:
        return False
    is_reserve = consensus.node_id in members.learners[:VOTERS_MAX]
    return not is_reserve or any(map(peering.is_connected, filter(members.may_lead, members.voters)))


def _engine(
    data_dir: DataDirectory,
    locations: BrickLocations,
    volume_key: SecretKey | None,
    peering: Peering,
    consensus: Consensus,
    metadata: Metadata,
    segments: Segments,
    mounts: Mounts,
    admin: AdminServices,
) -> Engine:
    identity = locations.identity
    replica = Replica(StateFile(data_dir.path / ALERTS, volume_key), SystemClock())
    observer = Observer(identity.node, admin.health, admin.metrics_collector.readings, lambda: consensus.leads)
    return Engine(
        settings=AlertSettings(metadata, replica, mounts.loaded.is_set),
        replica=replica,
        observer=observer,
        peers=Peers(
            metadata=metadata,
            replica=replica,
            observer=observer,
            is_witness=cache(lambda: peering.is_witness),  # it may read a file
            defers=lambda: _defers(peering, consensus, segments),
            call_node=peering.others.run_on_node,
        ),
        dispatcher=Dispatcher(
            node=identity.node,
            volume=identity.volume.hex(),
            replica=replica,
            transport=NetworkTransport(),
            requires_tls=lambda: admin.users.access_rules().requires_tls,
        ),
        knows_leader=lambda: bool(consensus.leader) or consensus.status.leaderless_s < _ELECTION_S,
    )
