"""Replication lag as seen by the leader, for `dwd region ls`, health checks and metrics.

Lag is measured in both directions: outbound from the local outbox, and inbound from what the remote region reports. The
larger of the two is shown.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.geo.core.lag import LinkProbes
from dwd.geo.regions import Regions
from dwd.geo.replication.feed_server import measure_backlog
from dwd.geo.supervisor import ReplicationSupervisor
from dwd.model.display import shown_bytes, shown_duration
from dwd.model.errors import RegionRefused
from dwd.model.ids import InodeNumber
from dwd.model.region import LagTarget, RegionAdminState, RegionId
from dwd.model.schedule import rate_at, shown
from dwd.model.units import NS_PER_S
from dwd.ports import WallClock
from dwd.statemachine.geo import comparison, hybrid_clock, merge, missing_data, outbox, realms, stable_cut
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.records import RegionRecord
from dwd.wire import health
from dwd.wire.admin.regions import RegionListReport, RegionRow, RegionState
from dwd.wire.health import Symptom

_OFFLINE_S: Final = 15.0  # before an offline region becomes a finding
_BLOCKED_S: Final = 5.0  # before reporting that a region's changes are blocked by another region's
_CATCH_UP_S: Final = 10.0  # twice the longest backoff of replication
_POLL_S: Final = 0.25
_INCOMPLETE_MAX: Final = 256  # files counted for a finding
_PATHS_LISTED: Final = 3  # paths listed in a finding
_REMOVED: Final = (
    "this region appears to have been removed, so its writes are not replicated. If `dwd region ls` in another "
    "region does not list it, run `dwd region promote` here, then `dwd region remove --force` for each of the "
    "other regions"
)


@attrs.define(eq=False)
class RegionLag:
    """Lag reporting on each node. Only the leader knows the inbound lag."""

    regions: Regions
    replication_supervisor: ReplicationSupervisor
    clock: WallClock
    leads: Callable[[], bool]
    kept: Callable[[], Sequence[str]]  # directories of unreplicated changes
    probes: Mapping[RegionId, LinkProbes]
    target: LagTarget
    is_out_of_sync: Callable[[RegionRecord], bool]
    # start of each pending resync, in trio time
    _unsynced: dict[RegionId, float] = attrs.field(factory=dict, init=False)

    def report(self, name: str = "") -> RegionListReport:
        """Report on all regions, or on the named one. Raises UnknownRegion."""
        only = self.regions.find(name).id if name else None
        rows = tuple(row for row in self.rows() if only in {None, row.id})
        return RegionListReport(regions=rows, unshipped=tuple(self.kept()))

    def shown(self) -> Sequence[RegionRow]:
        """Return all regions for metrics and dashboards, this one first. Empty except on the leader."""
        if not (self.regions.me and self.leads()):
            return ()
        return sorted(self.rows(), key=lambda row: (not row.here, row.id))

    def symptoms(self) -> Iterator[Symptom]:
        """Yield health symptoms for remote regions and the links to them."""
        if self.regions.me and (kept := len(self.kept())):
            text = (
                f"{kept} directories under `unshipped` in this node's data directory hold files that their primary "
                "region does not have"
            )
            yield Symptom(health.REGION_UNSHIPPED, "this node", text)
        yield from self._missing_data_symptoms()
        rows = self.shown()
        yield from self._single_copy_symptoms(rows)
        for row in rows:
            if row.out_of_sync:
                text = f"region {row.name} may lack acknowledged file data, and cannot take over until it has caught up"
                yield Symptom(health.REGION_OUT_OF_SYNC, f"region {row.name}", text)
            if row.differing:
                text = f"{row.differing} files and directories differ from their primary region {row.name}"
                first = ", ".join(row.differing_paths[:_PATHS_LISTED])
                yield Symptom(
                    health.REGION_DIFFERS,
                    f"region {row.name}",
                    f"{text}, such as {first}{self._unrepaired_advice(row)}",
                )
            if row.state == "away" and row.lag_seconds > _OFFLINE_S:
                silence = shown_duration(row.lag_seconds)
                text = f"nothing has been received from region {row.name} for {silence}: {row.problem}"
                code = health.REGION_REMOVED if self._has_removed_us(RegionId(row.id)) else health.REGION_AWAY
                yield Symptom(code, f"region {row.name}", text)
            if row.state != "paused" and row.lag_commands and row.lag_seconds > self.target.seconds:
                text = f"{row.lag_commands} changes have not been replicated to or from region {row.name} yet"
                times = f"the oldest for {shown_duration(row.lag_seconds)}; the target is {self.target.seconds:g} s"
                yield Symptom(health.REGION_LAGS, f"region {row.name}", f"{text}, {times}")
            elif row.lag_commands and (skew_s := self._clock_skew_s()):
                text = (
                    f"region {row.name} rejects this region's changes because their timestamps are {skew_s:.0f} s in "
                    "the future"
                )
                advice = "a clock here was wrong; if this persists, run `dwd upgrade finalize` in every region"
                yield Symptom(health.REGION_LAGS, f"region {row.name}", f"{text}: {advice}")

    def _single_copy_symptoms(self, rows: Sequence[RegionRow]) -> Iterator[Symptom]:
        """Yield a symptom if a witness or a pause conceals that only one region receives file data."""
        data = [row for row in rows if not row.witness]
        paused = [row for row in data if row.state == "paused"]
        offline = [row for row in data if row.state == "away" and row.lag_seconds > _OFFLINE_S]
        left = [row for row in data if row not in (*paused, *offline)]
        if len(left) != 1:
            return
        text = f"new file data is stored only in region {left[0].name}"
        if len(data) < len(rows):
            yield Symptom(health.SINGLE_COPY, "regions", f"{text}, because a witness stores no files")
        elif behind := [row.name for row in paused if row.rpo_seconds > self.target.seconds]:
            yield Symptom(health.SINGLE_COPY, "regions", f"{text}: run `dwd region resume {behind[0]}`")

    def _missing_data_symptoms(self) -> Iterator[Symptom]:
        state = self.regions.metadata.state
        found = missing_data.files_after(state, InodeNumber(0), _INCOMPLETE_MAX)
        if files := [file for file in found if not missing_data.is_awaited(state, file[0])]:
            count = f"{len(files)} files{' or more' if len(found) == _INCOMPLETE_MAX else ''}"
            text = (
                f"{shown_bytes(sum(size for _, size in files))} in {count} "
                "have not arrived from another region: run `dwd "
                "fsck`"
            )
            yield Symptom(health.BYTES_MISSING, "files", text, len(files))

    def _has_removed_us(self, region: RegionId) -> bool:
        """Return whether this region appears to have been removed. A removed region is never notified.

        As long as any other region responds, the rejecting region may simply not know this one yet.
        """
        if not self.probes.get(region, LinkProbes()).is_refused_by_peer:
            return False
        regions = region_rows.regions(self.regions.metadata.state)
        sources = (
            self.replication_supervisor.progress.get(region.id)
            for region in regions
            if region.admin_state is RegionAdminState.ACTIVE
        )
        return all(progress.problem for progress in sources if progress is not None)

    def _clock_skew_s(self) -> float:
        """Return how many seconds local timestamps are ahead, if other regions would reject them, else 0.

        Changes from the future have no age, so the lag does not reveal them.
        """
        state = self.regions.metadata.state
        skew_ns = hybrid_clock.current_time(state) - self.clock.now_ns()
        return skew_ns / NS_PER_S if skew_ns > hybrid_clock.AHEAD_NS_MAX and merge.has_merging(state) else 0.0

    def _unrepaired_advice(self, row: RegionRow) -> str:
        last = self.replication_supervisor.progress[RegionId(row.id)].compared
        if last is None or not last.repair_problem:
            return ""
        advice = (
            f"save the local files you need; `dwd region sync {row.name}` then overwrites or removes the local versions"
        )
        return (
            f"; they are not resynced because the local versions cannot be preserved ({last.repair_problem}): {advice}"
        )

    async def wait_for_changes(self, name: str) -> None:
        """Dial a region that is to be removed, and let replication catch up if it answers. Raises Refusal."""
        region = self.regions.other(name)
        if region.admin_state is RegionAdminState.ACTIVE and await self.regions.redial(region.id):
            with trio.move_on_after(_CATCH_UP_S):
                while True:
                    await trio.sleep(_POLL_S)  # first, because a request for its changes may be in flight
                    row = self._remote_row(self.regions.other(name))
                    if not (row.problem or row.lag_commands):
                        return

    def check_removable(self, name: str) -> None:
        """Raise RegionRefused if the region is a primary or may have unreplicated changes, or UnknownRegion."""
        region = self.regions.other(name)
        state, row = self.regions.metadata.state, self._remote_row(region)
        if any(realm.root and realm.primary == region.id for realm in region_rows.realms(state).values()):
            raise RegionRefused(
                f"region {region.name} is the primary of at least one realm: run `dwd region promote` here to "
                "take over first"
            )
        if row.problem or row.lag_commands:
            reason = row.problem or f"{row.lag_commands} commands have not been replicated yet"
            raise RegionRefused(
                f"region {region.name} may have changes that exist nowhere else: {reason}; use --force to remove it "
                "anyway"
            )

    def rows(self) -> Iterator[RegionRow]:
        """Yield a row for each region that has not been removed."""
        for region in region_rows.regions(self.regions.metadata.state):
            if region.is_present:
                is_here = region.id == self.regions.me
                yield self._local_row(region) if is_here else self._with_progress(self._with_sync(region))

    def _with_sync(self, region: RegionRecord) -> RegionRow:
        """Return a region's row, counting a pending full resync as one change, aged from when it was first seen."""
        row, now = self._remote_row(region), trio.current_time()
        is_behind = not outbox.reaches_back(self.regions.metadata.state, region.acked)
        if region.witness or not (is_behind or region.partially_resynced):
            self._unsynced.pop(region.id, None)
            return row
        age_s = now - self._unsynced.setdefault(region.id, now)
        row = replace(row, lag_commands=max(1, row.lag_commands), lag_seconds=max(age_s, row.lag_seconds))
        return replace(row, rpo_seconds=max(age_s, row.rpo_seconds)) if is_behind else row

    def _local_row(self, region: RegionRecord) -> RegionRow:
        fields = {
            "id": region.id,
            "name": region.name,
            "addresses": region.addresses,
            "here": True,
            "witness": region.witness,
        }
        names = ", ".join(region.name for region in realms.pledged_to(self.regions.metadata.state))
        problem = (
            names and f"active-active directories are read-only here until the changes from region {names} have arrived"
        )
        return RegionRow(**fields, state="active", lag_seconds=0.0, lag_bytes=0, lag_commands=0, problem=problem)  # type: ignore[arg-type]

    def _remote_row(self, region: RegionRecord) -> RegionRow:
        state = self.regions.metadata.state
        backlog = measure_backlog(state, region.acked)
        rpo_s = max(0.0, (self.clock.now_ns() - backlog.since_ns) / NS_PER_S) if backlog.commands else 0.0
        commands, size, stale_s, problem = self._inbound_lag(region)
        if problem and self._has_removed_us(region.id):
            problem = f"{problem}: {_REMOVED}"
        if not problem and (
            removed_names := ", ".join(region.name for region in stable_cut.stranded_at(state, region))
        ):
            problem = (
                f"it has more changes from removed region {removed_names}: run `dwd region sync {region.name}` to "
                "fetch them"
            )
        probes = self.probes.get(region.id, LinkProbes())
        return RegionRow(
            id=region.id,
            name=region.name,
            state=self._state(region, problem),
            here=False,
            lag_seconds=max(rpo_s, stale_s),
            lag_bytes=max(self._outbound_lag_bytes(region, backlog.bytes), size),
            lag_commands=max(backlog.commands, commands),
            addresses=region.addresses,
            problem=problem,
            limit=rate_at(region.limits, self.clock.now_ns()),
            limits=shown(region.limits),
            witness=region.witness,
            rpo_seconds=rpo_s,
            out_of_sync=self.is_out_of_sync(region),
            applied=None if region.partially_resynced else region.applied,
            round_trip_ms=round(1000 * probes.round_trip_s, 1),
            loss=round(probes.loss, 2),
            one_way=bool(problem) and probes.is_unidirectional,
        )

    def _outbound_lag_bytes(self, region: RegionRecord, in_outbox: int) -> int:
        """Estimate the bytes that a region lacks.

        During a full resync, this is its reported remainder plus later changes. Without such a report, it is the
        difference in used bytes.
        """
        state, probes = self.regions.metadata.state, self.probes.get(region.id, LinkProbes())
        if region.witness or outbox.reaches_back(state, region.acked):
            return in_outbox
        if (resync_progress := probes.coming) is not None and resync_progress[0] > region.acked:
            return resync_progress[1] + measure_backlog(state, resync_progress[0]).bytes
        is_primary = any(
            realm.root and realm.primary == self.regions.me for realm in region_rows.realms(state).values()
        )
        if not is_primary or (region.acked and probes.used is None):
            return in_outbox
        deficit_bytes = max(0, state.volume.used - (probes.used or 0))
        return max(deficit_bytes, in_outbox) if region.acked else deficit_bytes

    def _with_progress(self, row: RegionRow) -> RegionRow:
        progress = self.replication_supervisor.progress.get(RegionId(row.id))
        if progress is None:
            return row
        arrivals = progress.arrivals
        row = replace(row, arrived=arrivals.count, arrived_in_time=arrivals.in_time, in_time_share=arrivals.share)
        if not (progress.unlike or comparison.realms_of(self.regions.metadata.state, RegionId(row.id))):
            return row
        row, last = replace(row, uncompared=progress.uncompared), progress.compared
        if last is None:
            return row
        row = replace(row, compared_seconds=trio.current_time() - last.when, left_out=last.verdict.left_out)
        return replace(row, differing=len(last.verdict.differing), differing_paths=last.paths)

    def _inbound_lag(self, region: RegionRecord) -> tuple[int, int, float, str]:
        """Return the inbound lag in commands, bytes and seconds, and the reason for any stall."""
        progress = self.replication_supervisor.progress.get(region.id)
        if progress is None:
            return 0, 0, 0.0, ""
        commands, size = progress.lacking
        if not progress.problem and progress.unlogged is not None and progress.unlogged.after == region.applied:
            return max(1, commands), size, trio.current_time() - progress.unlogged.since, progress.unlogged.why
        stale_s = trio.current_time() - progress.staleness.since if commands or progress.problem else 0.0
        if progress.problem or not progress.awaited or stale_s < _BLOCKED_S:
            return commands, size, stale_s, progress.problem
        names = ", ".join(
            region.name for region in region_rows.regions(self.regions.metadata.state) if region.id in progress.awaited
        )
        return commands, size, stale_s, f"its changes depend on changes from region {names} that have not arrived here"

    def _state(self, region: RegionRecord, problem: str) -> RegionState:
        if region.admin_state is RegionAdminState.PAUSED:
            return "paused"
        if problem:
            return "away"
        behind = not outbox.reaches_back(self.regions.metadata.state, region.acked)
        return "syncing" if region.partially_resynced or behind else "active"
