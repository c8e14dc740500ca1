"""Wiring of the audit log, security monitoring and SIEM export."""

from dwd.audit.activity import ActivityMonitor
from dwd.audit.anchors import Anchors, anchor_documents
from dwd.audit.commands import AuditCommands
from dwd.audit.forwarder import Forwarder
from dwd.audit.io.directory import AuditDirectory
from dwd.audit.io.sink_connections import SinkConnections
from dwd.audit.reports import AuditReports
from dwd.audit.writer import AuditWriter
from dwd.daemon.feature import Feature, FeatureContext
from dwd.gateways.admin.server import BoundAdminCommand, serve_verb
from dwd.host.data_dir import AUDIT
from dwd.monitoring.sources import MonitoringSource
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.protection_commands import PutDocument
from dwd.wire.admin import audit as verbs


def connect(context: FeatureContext) -> Feature:
    """Return the feature's commands, tasks and reports."""
    trail, metadata, users, identity = context.audit, context.metadata, context.admin.users, context.places.identity
    store = AuditDirectory(context.folder.path / AUDIT, f"dwfs/{identity.volume.hex()}/{identity.node}", context.key)
    writer = AuditWriter(trail, store, anchor_documents(metadata).get)
    anchors = Anchors(metadata, identity.node, trail, writer)
    forwarder = Forwarder(trail, writer, store, SinkConnections())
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
        ask_node=context.peering.others.answer_of,
    )
    anchors.needed_from = forwarder.needed_from
    trail.logins.owner_of = lambda access_key: found[0].name if (found := users.find(access_key)) else ""

    def settings_changed(*_: object) -> None:
        forwarder.sinks_changed()
        activity.settings_changed()

    def applied(command: Command, outcome: Outcome) -> None:
        if type(command.operation) is not PutDocument:
            activity.applied(command, outcome)
        elif command.operation.kind in {"audit settings", "audit sinks"}:
            settings_changed()

    context.consensus.on_applied.append(applied)
    context.consensus.on_replaced.append(settings_changed)
    return Feature(
        commands=(*_served(commands), serve_verb(verbs.AUDIT_SUBMIT, lambda request, _: activity.submit(request))),
        peer_commands=(serve_verb(verbs.VERIFY_NODE, lambda _, show: commands.verify_node(show)),),
        observer=activity,
        monitoring=MonitoringSource(reports.symptoms, reports.readings, reports.rows),
        early_tasks=(writer.run, writer.keep_failures, forwarder.run),
        tasks=(anchors.run, anchors.run_pruning),
        before_stop=(anchors.before_stop,),
        at_stop=(writer.close,),
    )


def _served(commands: AuditCommands) -> tuple[BoundAdminCommand, ...]:
    return (
        serve_verb(verbs.AUDIT_STATUS, lambda _, __: commands.status()),
        serve_verb(verbs.AUDIT_LS, lambda request, _: commands.list_records(request)),
        serve_verb(verbs.AUDIT_VERIFY, commands.verify),
        serve_verb(verbs.AUDIT_SET, lambda request, _: commands.configure(request)),
        serve_verb(verbs.AUDIT_ACKNOWLEDGE, lambda request, _: commands.acknowledge(request)),
        serve_verb(verbs.AUDIT_FAILURES, lambda _, __: commands.failures()),
        serve_verb(verbs.SINK_ADD, lambda request, _: commands.add_sink(request)),
        serve_verb(verbs.SINK_LS, lambda _, __: commands.list_sinks()),
        serve_verb(verbs.SINK_RM, lambda request, _: commands.remove_sink(request)),
        serve_verb(verbs.EXPORT_BEGIN, lambda request, _: commands.begin_export(request)),
        serve_verb(verbs.EXPORT_READ, lambda request, _: commands.read(request)),
    )
