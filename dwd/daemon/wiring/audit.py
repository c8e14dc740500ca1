"""Wiring of the audit log, security monitoring and SIEM export."""

from dwd.cluster.users import Users
from dwd.codec.encryption import SecretKey
from dwd.daemon.feature import Feature
from dwd.daemon.peering import Peering
from dwd.monitoring.sources import MonitoringSource
from dwd.security.audit.activity import ActivityMonitor
from dwd.security.audit.anchors import Anchors, anchor_documents
from dwd.security.audit.commands import AuditCommands
from dwd.security.audit.forwarder import Forwarder
from dwd.security.audit.io.directory import AuditDirectory
from dwd.security.audit.io.sink_connections import SinkConnections
from dwd.security.audit.reports import AuditReports
from dwd.security.audit.trail import AuditTrail
from dwd.security.audit.writer import AuditWriter
from dwd.servers.admin.server import BoundAdminCommand, bind
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.protection_commands import PutDocument
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.metadata.metadata import Metadata
from dwd.system.host.data_dir import AUDIT, DataDirectory
from dwd.wire.admin import audit as commands_audit


def connect(
    data_dir: DataDirectory,
    locations: BrickLocations,
    volume_key: SecretKey | None,
    peering: Peering,
    consensus: Consensus,
    metadata: Metadata,
    users: Users,
    trail: AuditTrail,
) -> Feature:
    """Return the feature's commands, tasks and reports."""
    identity = locations.identity
    store = AuditDirectory(data_dir.path / AUDIT, f"dwfs/{identity.volume.hex()}/{identity.node}", volume_key)
    writer = AuditWriter(trail, store, anchor_documents(metadata).get)
    forwarder = Forwarder(trail, writer, store, SinkConnections())
    anchors = Anchors(metadata, identity.node, trail, writer, needed_from=forwarder.needed_from)
    activity = ActivityMonitor(trail, metadata, users, identity.node)
    reports = AuditReports(trail, writer, anchors, forwarder)
    commands = AuditCommands(
        node=identity.node,
        metadata=metadata,
        trail=trail,
        store=store,
        writer=writer,
        anchors=anchors,
        forwarder=forwarder,
        call_node=peering.others.run_on_node,
    )

    def settings_changed(*_: object) -> None:
        forwarder.sinks_changed()
        activity.settings_changed()

    def applied(command: Command, outcome: Outcome) -> None:
        if type(command.operation) is not PutDocument:
            activity.applied(command, outcome)
        elif command.operation.kind in {"audit settings", "audit sinks"}:
            settings_changed()

    consensus.on_applied.append(applied)
    consensus.on_replaced.append(settings_changed)
    return Feature(
        commands=(*_served(commands), bind(commands_audit.AUDIT_SUBMIT, lambda request, _: activity.submit(request))),
        peer_commands=(bind(commands_audit.VERIFY_NODE, lambda _, show: commands.verify_node(show)),),
        observer=activity,
        monitoring=MonitoringSource(reports.symptoms, reports.readings, reports.rows),
        early_tasks=(writer.run, writer.keep_failures, forwarder.run),
        tasks=(anchors.run, anchors.run_pruning),
        before_stop=(anchors.before_stop,),
        at_stop=(writer.close,),
    )


def _served(commands: AuditCommands) -> tuple[BoundAdminCommand, ...]:
    return (
        bind(commands_audit.AUDIT_STATUS, lambda _, __: commands.status()),
        bind(commands_audit.AUDIT_LS, lambda request, _: commands.list_records(request)),
        bind(commands_audit.AUDIT_VERIFY, commands.verify),
        bind(commands_audit.AUDIT_SET, lambda request, _: commands.configure(request)),
        bind(commands_audit.AUDIT_ACKNOWLEDGE, lambda request, _: commands.acknowledge(request)),
        bind(commands_audit.AUDIT_FAILURES, lambda _, __: commands.failures()),
        bind(commands_audit.SINK_ADD, lambda request, _: commands.add_sink(request)),
        bind(commands_audit.SINK_LS, lambda _, __: commands.list_sinks()),
        bind(commands_audit.SINK_RM, lambda request, _: commands.remove_sink(request)),
        bind(commands_audit.EXPORT_BEGIN, lambda request, _: commands.begin_export(request)),
        bind(commands_audit.EXPORT_READ, lambda request, _: commands.read(request)),
    )
