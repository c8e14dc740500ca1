"""Wiring of the tier check, which gathers its facts from the other features."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

import attrs

from dwd.cluster.users import Users
from dwd.codec.encryption import SecretKey
from dwd.daemon.config import ServeOptions
from dwd.daemon.feature import Feature, run_command
from dwd.model.errors import DwError
from dwd.model.ids import ROOT
from dwd.model.region import RegionAdminState
from dwd.model.tiers import Availability, Tier, parse_tier
from dwd.monitoring.alerting.settings import RECEIVERS
from dwd.monitoring.core.tier_requirements import Deployment, check
from dwd.monitoring.slo.settings import monitored_tiers
from dwd.monitoring.sources import MonitoringSource
from dwd.operations.scheduler.scheduler import Scheduler
from dwd.servers.admin.server import bind
from dwd.statemachine.cluster.bricks import has_bucket
from dwd.statemachine.schema import keys, region_rows
from dwd.statemachine.schema.records import NodeRecord
from dwd.statemachine.schema.state import State
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.background import run_periodic
from dwd.wire import health, metrics_node
from dwd.wire.admin.drills import DRILL_LS
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.admin.tiers import TIER_CHECK, TierCheckRequest, TierReport
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading

_PERIOD_S: Final = 300.0


def storage_of(state: State) -> tuple[list[NodeRecord], int | None]:
    """Return the nodes that can store new data, and the number of their bricks, or None if there is a bucket."""
    nodes = [node for node in state.nodes() if node.is_present and not node.witness]
    if has_bucket(state):
        return nodes, None
    bricks_by_node = Counter(brick.node for brick in state.bricks() if brick.admin_state.takes_new)
    return [node for node in nodes if node.id in bricks_by_node], bricks_by_node.total()


@attrs.define(eq=False)
class _TierCheck:
    _options: ServeOptions
    _volume_key: SecretKey | None
    _metadata: Metadata
    _segments: Segments
    _users: Users
    _scheduler: Scheduler
    _standbys: list[str]
    _features: Sequence[Feature]
    _latest: TierReport | None = None  # for the configured tier, if there is one

    async def check(self, request: TierCheckRequest) -> TierReport:
        configured = self._options.tier
        tier = parse_tier(request.tier) if request.tier else configured or Tier.INDIVIDUAL
        report = check(tier, await self._deployment())
        if tier is configured:
            self._latest = report
        return report

    async def _deployment(self) -> Deployment:
        state = self._metadata.state
        jobs = (await self._scheduler.show()).jobs  # this also brings the state up to date
        nodes, bricks = storage_of(state)
        return Deployment(
            now=self._users.now(),
            protection=state.inode(ROOT).protection or self._segments.protection,
            bricks=bricks,
            nodes=max(1, len(nodes)) + len(self._standbys),
            racks=len({(node.zone, node.rack) for node in nodes}),
            has_second_region=any(
                region.has_data and region.admin_state is RegionAdminState.ACTIVE for region in region_rows.peers(state)
            ),
            wants_second_region=self._wants_second_region,
            jobs=jobs,
            drills=(await run_command(self._features, DRILL_LS)).drills,
            receivers=sum(1 for _ in state.store.range(*keys.documents(RECEIVERS))),
            is_encrypted=self._volume_key is not None,
            monitored_tiers=monitored_tiers(self._metadata, self._options.tier or Tier.INDIVIDUAL),
        )

    @property
    def _wants_second_region(self) -> bool:
        return self._options.availability in {Availability.GEO_REDUNDANT, Availability.GLOBAL}

    async def run(self) -> None:
        async def refresh() -> None:
            await self.check(TierCheckRequest())

        if self._options.tier is not None:
            await run_periodic("tier-check", _PERIOD_S, refresh, retry_on=DwError)

    def symptoms(self) -> Iterator[Symptom]:
        if self._wants_second_region and not region_rows.has_remote_copy(self._metadata.state):
            text = f"the availability is {self._options.availability}, but no other region has a copy"
            yield Symptom(health.NO_SECOND_REGION, "volume", text)

    def readings(self) -> Iterator[Reading]:
        yield Reading(metrics_node.TIER_MISSING, {} if self._latest is None else {(): len(self._latest.missing)})

    def rows(self) -> Iterator[ProtectionRow]:
        if (report := self._latest) is not None:
            detail = "missing: " + (", ".join(row.requirement for row in report.missing) or "nothing")
            yield ProtectionRow(subject=f"tier {report.tier}", ok=report.clean, last_success=None, detail=detail)


def connect(
    options: ServeOptions,
    volume_key: SecretKey | None,
    metadata: Metadata,
    segments: Segments,
    users: Users,
    scheduler: Scheduler,
    standbys: list[str],
    features: Sequence[Feature],
) -> Feature:
    """Return the feature's commands, tasks and reports."""
    tiers = _TierCheck(options, volume_key, metadata, segments, users, scheduler, standbys, features)
    return Feature(
        commands=(bind(TIER_CHECK, lambda request, _: tiers.check(request)),),
        monitoring=MonitoringSource(symptoms=tiers.symptoms, readings=tiers.readings, rows=tiers.rows),
        tasks=(tiers.run,),
    )
