"""Wiring of the compliance profiles."""

from collections.abc import Sequence

from dwd.compliance.commands import ComplianceCommands
from dwd.compliance.enforcement import Enforcer
from dwd.compliance.io.libraries import libraries
from dwd.compliance.monitor import ComplianceMonitor
from dwd.compliance.survey import Survey
from dwd.daemon.compliance_evidence import providers
from dwd.daemon.feature import Feature, FeatureContext
from dwd.gateways.admin.server import serve_verb
from dwd.monitoring.sources import MonitoringSource
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.keys import COMPLIANCE_PROFILES
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.protection_commands import PutDocument
from dwd.wire.admin import compliance as verbs


def connect(context: FeatureContext, others: Sequence[Feature]) -> Feature:
    """Return the feature's commands and reports. The other features supply evidence."""
    trail, users, gate, identity = (
        context.audit,
        context.admin.users,
        context.files.mounts.gate,
        context.places.identity,
    )
    enforcer = Enforcer(context.metadata, trail)
    survey = Survey(
        node=identity.node,
        is_encrypted=context.key is not None,
        metadata=context.metadata,
        trail=trail,
        users=users,
        mounts=context.files.mounts,
        ask_node=context.peering.others.answer_of,
    )
    commands = ComplianceCommands(
        volume=identity.volume.hex(),
        trail=trail,
        users=users,
        enforcer=enforcer,
        survey=survey,
        providers=providers(context, others),
        libraries=libraries,
    )
    monitor = ComplianceMonitor(enforcer, survey)
    trail.policies.append(enforcer.check_audit)
    trail.required_days = enforcer.audit_days
    users.check_lifetime, users.access_rules = enforcer.check_lifetime, enforcer.access_rules
    gate.check, gate.admitted = enforcer.check_client, enforcer.admitted

    def applied(command: Command, _: Outcome) -> None:
        if type(command.operation) is PutDocument and command.operation.kind == COMPLIANCE_PROFILES:
            gate.enforce()

    context.consensus.on_applied.append(applied)
    context.consensus.on_replaced.append(lambda *_: gate.enforce())
    return Feature(
        commands=(
            serve_verb(verbs.COMPLIANCE_ENABLE, lambda request, _: commands.enable(request)),
            serve_verb(verbs.COMPLIANCE_DISABLE, lambda request, _: commands.disable(request)),
            serve_verb(verbs.COMPLIANCE_STATUS, lambda request, _: commands.status(request)),
            serve_verb(verbs.COMPLIANCE_REPORT, commands.report),
            serve_verb(verbs.COMPLIANCE_GRANT, lambda request, _: commands.grant(request)),
            serve_verb(verbs.COMPLIANCE_REVOKE, lambda request, _: commands.revoke(request)),
        ),
        peer_commands=(serve_verb(verbs.NODE_CLIENTS, lambda _, __: survey.of_node()),),
        guard=enforcer.check_command,
        monitoring=MonitoringSource(monitor.symptoms, monitor.readings, monitor.rows),
    )
