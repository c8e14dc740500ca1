"""Wiring of the compliance profiles."""

from collections.abc import Sequence
from functools import partial

import msgspec

from dwd.cluster.users import Users
from dwd.codec.encryption import SecretKey
from dwd.daemon.feature import Feature
from dwd.daemon.peering import Peering
from dwd.daemon.wiring import mount_audit
from dwd.daemon.wiring.compliance_evidence import EvidenceSources
from dwd.monitoring.health import Health
from dwd.monitoring.sources import MonitoringSource
from dwd.partitions.groups import Groups
from dwd.security.audit.mount_access import AccessRecorder, MountAuditing
from dwd.security.audit.trail import AuditTrail
from dwd.security.compliance.commands import ComplianceCommands
from dwd.security.compliance.core.rules import GRANTED_COMMANDS
from dwd.security.compliance.enforcement import Enforcer
from dwd.security.compliance.io.libraries import libraries
from dwd.security.compliance.monitor import ComplianceMonitor
from dwd.security.compliance.storage_tls import StorageTls
from dwd.security.compliance.survey import Survey
from dwd.servers.admin.server import BoundAdminCommand, ShowProgress, bind
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.files.mounts import Mounts
from dwd.storage.metadata.metadata import Metadata
from dwd.system.host.data_dir import DataDirectory
from dwd.wire.admin import compliance as commands_compliance
from dwd.wire.admin.group_statistics import GroupStatistics
from dwd.wire.admin.protocol import decode_arguments
from dwd.wire.admin.reports import Report


def connect(
    data_dir: DataDirectory,
    locations: BrickLocations,
    volume_key: SecretKey | None,
    peering: Peering,
    consensus: Consensus,
    metadata: Metadata,
    mounts: Mounts,
    auditing: MountAuditing,
    users: Users,
    node_health: Health,
    trail: AuditTrail,
    groups: Groups,
    group_statistics: dict[int, GroupStatistics],
    enforcer: Enforcer,
    storage: StorageTls,
    recorder: AccessRecorder,
    features: Sequence[Feature],
) -> list[Feature]:
    """Return the other features, which supply evidence, between a check that must precede them and this feature."""
    identity = locations.identity
    survey = Survey(
        node=identity.node,
        is_encrypted=volume_key is not None,
        metadata=metadata,
        trail=trail,
        users=users,
        mounts=mounts,
        storage=storage,
        auditing=auditing,
        call_node=peering.others.run_on_node,
    )
    commands = ComplianceCommands(
        volume=identity.volume.hex(),
        trail=trail,
        users=users,
        enforcer=enforcer,
        survey=survey,
        providers=EvidenceSources(
            data_dir, metadata, users, node_health, trail, group_statistics, features
        ).providers(),
        libraries=libraries,
    )
    monitor = ComplianceMonitor(enforcer, survey)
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
    at_start = () if data_dir.in_cluster else (storage.check,)  # a cluster node's state may still be outdated
    return [
        Feature(at_start=at_start),
        *features,
        compliance,
        mount_audit.connect(consensus, metadata, mounts, trail, groups, recorder, survey),
    ]


def _with_grant(enforcer: Enforcer, recorder: AccessRecorder, command: BoundAdminCommand) -> BoundAdminCommand:
    async def perform(arguments: msgspec.Raw, show: ShowProgress) -> Report:
        await enforcer.authorize(recorder, command.definition, decode_arguments(command.definition, arguments))
        return await command.perform(arguments, show)

    return BoundAdminCommand(command.definition, perform) if command.definition.name in GRANTED_COMMANDS else command
