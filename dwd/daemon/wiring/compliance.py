"""Wiring of the compliance profiles."""

from collections.abc import Sequence
from functools import partial

import msgspec

from dwd.daemon.feature import Feature, FeatureContext
from dwd.daemon.ownership import Ownership
from dwd.daemon.wiring import mount_audit
from dwd.daemon.wiring.compliance_evidence import providers
from dwd.monitoring.sources import MonitoringSource
from dwd.security.audit.mount_access import AccessRecorder
from dwd.security.compliance.commands import ComplianceCommands
from dwd.security.compliance.core.rules import GRANTED_COMMANDS
from dwd.security.compliance.enforcement import Enforcer
from dwd.security.compliance.io.libraries import libraries
from dwd.security.compliance.monitor import ComplianceMonitor
from dwd.security.compliance.storage_tls import StorageTls
from dwd.security.compliance.survey import Survey
from dwd.servers.admin.server import BoundAdminCommand, ShowProgress, bind
from dwd.system.net.s3_session import endpoint_tls_problem
from dwd.wire.admin import compliance as commands_compliance
from dwd.wire.admin.protocol import decode_arguments
from dwd.wire.admin.reports import Report


def connect(context: FeatureContext, features: Sequence[Feature], ownership: Ownership | None) -> list[Feature]:
    """Return the other features, which supply evidence, between a check that must precede them and this feature."""
    trail, users, gate, identity = (
        context.audit,
        context.admin.users,
        context.files.mounts.gate,
        context.locations.identity,
    )
    enforcer = Enforcer(context.metadata, trail)
    storage = StorageTls(
        metadata=context.metadata,
        enforcer=enforcer,
        database_problem="" if ownership is None else ownership.tls_problem(),
        endpoint_problem=endpoint_tls_problem,
    )
    survey = Survey(
        node=identity.node,
        is_encrypted=context.key is not None,
        metadata=context.metadata,
        trail=trail,
        users=users,
        mounts=context.files.mounts,
        storage=storage,
        auditing=context.files.auditing,
        call_node=context.peering.others.run_on_node,
    )
    commands = ComplianceCommands(
        volume=identity.volume.hex(),
        trail=trail,
        users=users,
        enforcer=enforcer,
        survey=survey,
        providers=providers(context, features),
        libraries=libraries,
    )
    monitor = ComplianceMonitor(enforcer, survey)
    trail.policies.append(enforcer.check_audit)
    trail.required_days = enforcer.audit_days
    users.check_lifetime, users.access_rules = enforcer.check_lifetime, enforcer.access_rules
    gate.check, gate.admitted = enforcer.check_client, enforcer.admitted
    context.buckets.check_new = storage.check_new_bucket
    recorder = AccessRecorder(context.metadata, trail, users, context.files.auditing)
    enforcer.objection = recorder.objection
    compliance = Feature(
        commands=(
            bind(commands_compliance.COMPLIANCE_ENABLE, lambda request, _: commands.enable(request)),
            bind(commands_compliance.COMPLIANCE_DISABLE, lambda request, _: commands.disable(request)),
            bind(commands_compliance.COMPLIANCE_STATUS, lambda request, _: commands.status(request)),
            bind(commands_compliance.COMPLIANCE_REPORT, commands.report),
            bind(commands_compliance.COMPLIANCE_GRANT, lambda request, _: commands.grant(request)),
            bind(commands_compliance.COMPLIANCE_REVOKE, lambda request, _: commands.revoke(request)),
            bind(commands_compliance.EXTRACT_AUTHORIZE, lambda _, __: commands_compliance.ExtractAuthorizeReport()),
        ),
        peer_commands=(bind(commands_compliance.NODE_CLIENTS, lambda _, __: survey.of_node()),),
        guard=enforcer.check_command,
        wrap=partial(_with_grant, enforcer, recorder),
        monitoring=MonitoringSource(monitor.symptoms, monitor.readings, monitor.rows),
        tasks=(storage.run,),
    )
    at_start = () if context.data_dir.in_cluster else (storage.check,)  # a cluster node's state may still be outdated
    return [Feature(at_start=at_start), *features, compliance, mount_audit.connect(context, recorder, survey)]


def _with_grant(enforcer: Enforcer, recorder: AccessRecorder, command: BoundAdminCommand) -> BoundAdminCommand:
    async def perform(arguments: msgspec.Raw, show: ShowProgress) -> Report:
        await enforcer.authorize(recorder, command.definition, decode_arguments(command.definition, arguments))
        return await command.perform(arguments, show)

    return BoundAdminCommand(command.definition, perform) if command.definition.name in GRANTED_COMMANDS else command
