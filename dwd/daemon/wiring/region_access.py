"""Wiring of the compliance profiles and the users that regions share."""

from collections.abc import Sequence
from typing import Final, cast

import attrs
import msgspec
import trio
from msgspec.structs import replace

from dwd.cluster.user_store import REPLICATION, USERS
from dwd.daemon.feature import Feature
from dwd.daemon.wiring.geo import GeoServices
from dwd.daemon.wiring.hooks import Hooks
from dwd.geo.profiles import KINDS, ProfileGate
from dwd.geo.user_replication import UserReplicator
from dwd.model.cluster_version import COMBINED_FEATURES
from dwd.model.errors import BadRequest, DwError, Refusal
from dwd.monitoring.sources import MonitoringSource
from dwd.security.audit.core.records import Event
from dwd.security.audit.trail import SETTINGS, AuditTrail
from dwd.security.compliance.core.rules import AUDIT_RETENTION, PROFILES
from dwd.servers.admin.server import BoundAdminCommand, ShowProgress, bind
from dwd.statemachine.schema import group_version, region_rows
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.protection_commands import PutDocument
from dwd.statemachine.schema.records import RegionRecord
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.admin import compliance, users
from dwd.wire.admin.compliance import ComplianceChangeReport, ComplianceEnableRequest, UnmetRow
from dwd.wire.admin.reports import Report
from dwd.wire.region_messages import EnableProfile, ProfileProblems

_REGIONS: Final = "regions"  # the requirement
_ENABLE_S_MAX: Final = 40.0
_ADDITIONS: Final = (users.USER_ADD, users.CREDENTIAL_ADD)
_REVOCATIONS: Final = (
    users.USER_RM,
    users.CREDENTIAL_REVOKE,
    compliance.COMPLIANCE_GRANT,
    compliance.COMPLIANCE_REVOKE,
)


@attrs.define(eq=False)
class _GroupProfiles:
    """The compliance commands, extended to all regions."""

    _metadata: Metadata
    _trail: AuditTrail
    _gate: ProfileGate
    _local: BoundAdminCommand  # enables a profile in this region alone

    async def _enable_here(self, name: str, *, dry_run: bool) -> ComplianceChangeReport:
        arguments = msgspec.Raw(msgspec.msgpack.encode({"profile": name, "dry_run": dry_run}))
        return cast("ComplianceChangeReport", await self._local.perform(arguments, lambda _: None))

    async def enable_for_group(self, request: EnableProfile) -> ProfileProblems:
        """Enable a profile that another region has, and raise the audit retention to match."""
        name, trail = request.name, self._trail
        rows = [
            row for row in (await self._enable_here(name, dry_run=True)).unmet if row.requirement != AUDIT_RETENTION
        ]
        if not rows and not request.dry_run:
            await trail.record_durably(Event(kind="system", action="compliance adopt", detail={"profile": name}))
            days = max(trail.settings.retention_days, PROFILES[name].audit_days)
            await trail.setting_documents.update(SETTINGS, lambda _: replace(trail.settings, retention_days=days))
            await self._gate.require([name])
            rows += (await self._enable_here(name, dry_run=False)).unmet
        return ProfileProblems(tuple((row.problem, row.remedy) for row in rows))

    async def _enable(self, request: ComplianceEnableRequest, _: ShowProgress) -> ComplianceChangeReport:
        await self._metadata.refresh()
        name, state = request.profile, self._metadata.state
        if PROFILES[name].protects_data:
            group_version.require(state, "regions with the HIPAA profile")
        if not state.volume.region or state.version < COMBINED_FEATURES or not group_version.is_current(state):
            return await self._enable_here(name, dry_run=request.dry_run)
        report, peers = await self._enable_here(name, dry_run=True), region_rows.peers(state)
        rows = (*report.unmet, *await self._ask(peers, EnableProfile(name, dry_run=True)))
        if request.dry_run:
            return replace(report, unmet=rows)
        if rows:
            listed = "; ".join(f"({number}) {row.problem}: {row.remedy}" for number, row in enumerate(rows, 1))
            raise Refusal(f"profile {name} has unmet prerequisites, so nothing was changed: {listed}")
        rows = await self._ask(peers, EnableProfile(name, dry_run=False))  # first, so that this region's feed continues
        await self._gate.require([name])
        report = await self._enable_here(name, dry_run=False)
        await self._gate.exchange()
        return replace(report, unmet=(*report.unmet, *rows))

    async def _ask(self, regions: Sequence[RegionRecord], request: EnableProfile) -> tuple[UnmetRow, ...]:
        rows: list[UnmetRow] = []

        async def ask(region: RegionRecord) -> None:
            try:
                problems = await self._problems_of(region, request)
            except DwError as error:
                problems = ((str(error), "reconnect, resume or remove the region, and repeat the command"),)
            rows.extend(_row(request.name, f"region {region.name}: {problem}", remedy) for problem, remedy in problems)

        async with trio.open_nursery() as nursery:
            for region in regions:
                nursery.start_soon(ask, region)
        return tuple(rows)

    async def _problems_of(self, region: RegionRecord, request: EnableProfile) -> tuple[tuple[str, str], ...]:
        reply, _ = await self._gate.request(region.id, request, _ENABLE_S_MAX)
        if not isinstance(reply, ProfileProblems):
            raise BadRequest(f"unexpected reply {type(reply).__name__}")
        return reply.problems

    def wrap(self, command: BoundAdminCommand) -> BoundAdminCommand:
        if command.definition is compliance.COMPLIANCE_ENABLE:
            self._local = command  # with what other features have added, such as the checkpoint

        async def disable(arguments: msgspec.Raw, show: ShowProgress) -> Report:
            report = await command.perform(arguments, show)
            await self._gate.exchange()
            return report

        async def status(arguments: msgspec.Raw, show: ShowProgress) -> Report:
            report = cast("compliance.ComplianceStatusReport", await command.perform(arguments, show))
            rows = (
                _row(name, f"region {region} lacks the profile and gets no data", f"run `dwd compliance enable {name}`")
                for region, name in self._gate.lacking()
                if any(row.profile == name for row in report.profiles)
            )
            return replace(report, unmet=(*report.unmet, *rows))

        handlers = {
            compliance.COMPLIANCE_ENABLE.name: bind(compliance.COMPLIANCE_ENABLE, self._enable).perform,
            compliance.COMPLIANCE_DISABLE.name: disable,
            compliance.COMPLIANCE_STATUS.name: status,
        }
        handler = handlers.get(command.definition.name)
        return command if handler is None else BoundAdminCommand(command.definition, handler)


def _row(profile: str, problem: str, remedy: str) -> UnmetRow:
    return UnmetRow(profile=profile, requirement=_REGIONS, problem=problem, remedy=remedy)


def _replicated(replicator: UserReplicator, command: BoundAdminCommand) -> BoundAdminCommand:
    """Make a command that changes a user wait for the other regions, and name those that did not confirm."""

    async def perform(arguments: msgspec.Raw, show: ShowProgress) -> Report:
        report = await command.perform(arguments, show)
        if not replicator.peers:
            return report
        unconfirmed = await replicator.unconfirmed()
        if command.definition in _REVOCATIONS:
            await trio.sleep(users.CREDENTIAL_CACHE_S)  # for the gateways of those regions
        return replace(report, unconfirmed_regions=unconfirmed)

    is_change = command.definition in {*_ADDITIONS, *_REVOCATIONS}
    return BoundAdminCommand(command.definition, perform) if is_change else command


def connect(
    hooks: Hooks, geo: GeoServices, consensus: Consensus, trail: AuditTrail, features: Sequence[Feature]
) -> list[Feature]:
    """Return the features for profiles and for users, which extend the commands of `features`."""
    gate, replicator = geo.profiles, geo.users
    commands = (command for feature in features for command in feature.commands)
    [local] = (command for command in commands if command.definition is compliance.COMPLIANCE_ENABLE)
    profiles = _GroupProfiles(geo.regions.metadata, trail, gate, local)
    hooks.enable_profile.fill(profiles.enable_for_group)

    def applied(command: Command, _: Outcome) -> None:
        if type(command.operation) is PutDocument:
            if command.operation.kind in KINDS:
                gate.changed()
            elif command.operation.kind in {USERS, REPLICATION}:
                replicator.changed.set()

    consensus.on_applied.append(applied)
    consensus.on_replaced.append(lambda *_: gate.changed())
    return [
        Feature(
            wrap=profiles.wrap,
            monitoring=MonitoringSource(gate.symptoms, gate.readings, gate.rows),
            leader_tasks=(gate.run,),
        ),
        Feature(
            commands=(
                bind(users.REPLICATION_ENABLE, lambda _, __: replicator.set_enabled(enabled=True)),
                bind(users.REPLICATION_DISABLE, lambda _, __: replicator.set_enabled(enabled=False)),
                bind(users.REPLICATION_STATUS, lambda _, __: replicator.status()),
            ),
            wrap=lambda command: _replicated(replicator, command),
            monitoring=MonitoringSource(replicator.symptoms, replicator.readings, replicator.rows),
            leader_tasks=(replicator.run,),
        ),
    ]
