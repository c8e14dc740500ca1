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
from dwd.geo.replication.feed_server import lacking
from dwd.geo.supervisor import ReplicationSupervisor
from dwd.model.errors import RegionRefused
from dwd.model.ids import InodeNumber
from dwd.model.region import LagTarget, RegionAdminState, RegionId
from dwd.model.schedule import rate_at, shown
from dwd.model.units import NS_PER_S
from dwd.ports import WallClock
from dwd.statemachine.geo import comparison, merge, missing_data, outbox, realms, stable_cut
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.records import RegionRecord
from dwd.wire import health
from dwd.wire.admin.regions import RegionListReport, RegionRow, RegionState
from dwd.wire.health import Symptom

_AWAY_S: Final = 15.0  # before an offline region becomes a finding
_HELD_S: Final = 5.0  # before reporting that a region's changes are blocked by another region's
_INCOMPLETE_MAX: Final = 256  # files counted for a finding
_PATHS_TOLD: Final = 3  # paths listed in a finding
_REMOVED: Final = (
    "this region appears to have been removed, so its writes are not replicated. If `dwd region ls` in another "
    "region does not list it, run `dwd region promote` here, then `dwd region remove --force` for each of the "
    "other regions"
)


@attrs.define(eq=False)
class RegionLag:
    """Lag reporting on each node. Only the leader knows the inbound lag."""

    regions: Regions
    replicating: ReplicationSupervisor
    clock: WallClock
    leads: Callable[[], bool]
    kept: Callable[[], Sequence[str]]  # directories of unreplicated changes
    probes: Mapping[RegionId, LinkProbes]
    target: LagTarget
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
        yield from self._incomplete()
        for row in self.shown():
            if row.differing:
                text = f"{row.differing} files and directories differ from their primary region {row.name}"
                first = ", ".join(row.differing_paths[:_PATHS_TOLD])
                yield Symptom(
                    health.REGION_DIFFERS, f"region {row.name}", f"{text}, such as {first}{self._unmended(row)}"
                )
            if row.state == "away" and row.lag_seconds > _AWAY_S:
                text = f"nothing has been received from region {row.name} for {row.lag_seconds:.0f} s: {row.problem}"
                code = health.REGION_REMOVED if self._has_removed_us(RegionId(row.id)) else health.REGION_AWAY
                yield Symptom(code, f"region {row.name}", text)
            if row.state != "paused" and row.lag_commands and row.lag_seconds > self.target.seconds:
                text = f"{row.lag_commands} changes have not been replicated to or from region {row.name} yet"
                times = f"the oldest for {row.lag_seconds:.0f} s; the target is {self.target.seconds:g} s"
                yield Symptom(health.REGION_LAGS, f"region {row.name}", f"{text}, {times}")
            elif row.lag_commands and (ahead_s := self._ahead_s()):
                text = (
                    f"region {row.name} rejects this region's changes because their timestamps are {ahead_s:.0f} s in "
                    "the future"
                )
                advice = "a clock here was wrong; if that is too long to wait, rejoin this region"
                yield Symptom(health.REGION_LAGS, f"region {row.name}", f"{text}: {advice}")

    def _incomplete(self) -> Iterator[Symptom]:
        state = self.regions.metadata.state
        found = missing_data.files_after(state, InodeNumber(0), _INCOMPLETE_MAX)
        if files := [one for one in found if not missing_data.is_awaited(state, one[0])]:
            count = f"{len(files)} files{' or more' if len(found) == _INCOMPLETE_MAX else ''}"
            text = (
                f"{sum(size for _, size in files)} bytes in {count} have not arrived from another region: run `dwd "
                "fsck`"
            )
            yield Symptom(health.BYTES_MISSING, "files", text, len(files))

    def _has_removed_us(self, region: RegionId) -> bool:
        """Return whether this region appears to have been removed. A removed region is never notified.

        As long as any other region responds, the rejecting region may simply not know this one yet.
        """
        if not self.probes.get(region, LinkProbes()).is_shut_out:
            return False
        every = region_rows.regions(self.regions.metadata.state)
        pulled = (self.replicating.progress.get(one.id) for one in every if one.standing is RegionAdminState.ACTIVE)
        return all(one.problem for one in pulled if one is not None)

    def _ahead_s(self) -> float:
        """Return how many seconds local timestamps are ahead, if other regions would reject them, else 0.

        Changes from the future have no age, so the lag does not reveal them.
        """
        state = self.regions.metadata.state
        ahead = state.volume.clock - self.clock.now_ns()
        return ahead / NS_PER_S if ahead > merge.AHEAD_NS_MAX and merge.has_merging(state) else 0.0

    def _unmended(self, row: RegionRow) -> str:
        last = self.replicating.progress[RegionId(row.id)].compared
        if last is None or not last.unmended:
            return ""
        advice = (
            f"save the local files you need; `dwd region sync {row.name}` then overwrites or removes the local versions"
        )
        return f"; they are not resynced because the local versions cannot be preserved ({last.unmended}): {advice}"

    def check_removable(self, name: str) -> None:
        """Raise RegionRefused if the region is a primary or may have unreplicated changes, or UnknownRegion."""
        region = self.regions.other(name)
        state, row = self.regions.metadata.state, self._other(region)
        if any(realm.root and realm.home == region.id for realm in region_rows.realms(state).values()):
            raise RegionRefused(
                f"region {region.name} is the primary of at least one realm: run `dwd region promote` here to "
                "take over first"
            )
        if row.problem or row.lag_commands:
            why = row.problem or f"{row.lag_commands} commands have not been replicated yet"
            raise RegionRefused(
                f"region {region.name} may have changes that exist nowhere else: {why}; use --force to remove it anyway"
            )

    def rows(self) -> Iterator[RegionRow]:
        """Yield a row for each region that has not been removed."""
        for region in region_rows.regions(self.regions.metadata.state):
            if region.is_present:
                is_here = region.id == self.regions.me
                yield self._own(region) if is_here else self._with_progress(self._with_sync(region))

    def _with_sync(self, region: RegionRecord) -> RegionRow:
        """Return a region's row, counting a pending full resync as one change, aged from when it was first seen."""
        row, now = self._other(region), trio.current_time()
        is_behind = not outbox.reaches_back(self.regions.metadata.state, region.acked)
        if region.witness or not (is_behind or region.torn):
            self._unsynced.pop(region.id, None)
            return row
        age_s = now - self._unsynced.setdefault(region.id, now)
        row = replace(row, lag_commands=max(1, row.lag_commands), lag_seconds=max(age_s, row.lag_seconds))
        return replace(row, rpo_seconds=max(age_s, row.rpo_seconds)) if is_behind else row

    def _own(self, region: RegionRecord) -> RegionRow:
        about = {
            "id": region.id,
            "name": region.name,
            "addresses": region.addresses,
            "here": True,
            "witness": region.witness,
        }
        names = ", ".join(one.name for one in realms.pledged_to(self.regions.metadata.state))
        problem = (
            names and f"active-active directories are read-only here until the changes from region {names} have arrived"
        )
        return RegionRow(**about, state="active", lag_seconds=0.0, lag_bytes=0, lag_commands=0, problem=problem)  # type: ignore[arg-type]

    def _other(self, region: RegionRecord) -> RegionRow:
        state = self.regions.metadata.state
        theirs = lacking(state, region.acked)
        rpo_s = max(0.0, (self.clock.now_ns() - theirs.since_ns) / NS_PER_S) if theirs.commands else 0.0
        commands, size, stale_s, problem = self._lacking_here(region)
        if problem and self._has_removed_us(region.id):
            problem = f"{problem}: {_REMOVED}"
        if not problem and (gone := ", ".join(one.name for one in stable_cut.stranded_at(state, region))):
            problem = (
                f"it has more changes from removed region {gone}: run `dwd region sync {region.name}` to fetch them"
            )
        probes = self.probes.get(region.id, LinkProbes())
        return RegionRow(
            id=region.id,
            name=region.name,
            state=self._state(region, problem),
            here=False,
            lag_seconds=max(rpo_s, stale_s),
            lag_bytes=max(self._bytes_lacking_there(region, theirs.bytes), size),
            lag_commands=max(theirs.commands, commands),
            addresses=region.addresses,
            problem=problem,
            limit=rate_at(region.limits, self.clock.now_ns()),
            limits=shown(region.limits),
            witness=region.witness,
            rpo_seconds=rpo_s,
            applied=None if region.torn else region.applied,
            round_trip_ms=round(1000 * probes.round_trip_s, 1),
            loss=round(probes.loss, 2),
            one_way=bool(problem) and probes.is_one_way,
        )

    def _bytes_lacking_there(self, region: RegionRecord, in_outbox: int) -> int:
        """Estimate the bytes that a region lacks.

        During a full resync, this is its reported remainder plus later changes. Without such a report, it is the
        difference in used bytes.
        """
        state, probes = self.regions.metadata.state, self.probes.get(region.id, LinkProbes())
        if region.witness or outbox.reaches_back(state, region.acked):
            return in_outbox
        if (coming := probes.coming) is not None and coming[0] > region.acked:
            return coming[1] + lacking(state, coming[0]).bytes
        is_home = any(one.root and one.home == self.regions.me for one in region_rows.realms(state).values())
        if not is_home or (region.acked and probes.used is None):
            return in_outbox
        fewer = max(0, state.volume.used - (probes.used or 0))
        return max(fewer, in_outbox) if region.acked else fewer

    def _with_progress(self, row: RegionRow) -> RegionRow:
        progress = self.replicating.progress.get(RegionId(row.id))
        if progress is None:
            return row
        came = progress.arrivals
        row = replace(row, arrived=came.count, arrived_in_time=came.in_time, in_time_share=came.share)
        if not (progress.unlike or comparison.realms_of(self.regions.metadata.state, RegionId(row.id))):
            return row
        row, last = replace(row, uncompared=progress.uncompared), progress.compared
        if last is None:
            return row
        row = replace(row, compared_seconds=trio.current_time() - last.when, left_out=last.verdict.left_out)
        return replace(row, differing=len(last.verdict.differing), differing_paths=last.paths)

    def _lacking_here(self, region: RegionRecord) -> tuple[int, int, float, str]:
        """Return the inbound lag in commands, bytes and seconds, and the reason for any stall."""
        ours = self.replicating.progress.get(region.id)
        if ours is None:
            return 0, 0, 0.0, ""
        commands, size = ours.lacking
        if not ours.problem and ours.unlogged is not None and ours.unlogged.after == region.applied:
            return max(1, commands), size, trio.current_time() - ours.unlogged.since, ours.unlogged.why
        stale_s = trio.current_time() - ours.staleness.since if commands or ours.problem else 0.0
        if ours.problem or not ours.awaited or stale_s < _HELD_S:
            return commands, size, stale_s, ours.problem
        names = ", ".join(
            one.name for one in region_rows.regions(self.regions.metadata.state) if one.id in ours.awaited
        )
        return commands, size, stale_s, f"its changes depend on changes from region {names} that have not arrived here"

    def _state(self, region: RegionRecord, problem: str) -> RegionState:
        if region.standing is RegionAdminState.PAUSED:
            return "paused"
        if problem:
            return "away"
        behind = not outbox.reaches_back(self.regions.metadata.state, region.acked)
        return "syncing" if region.torn or behind else "active"
