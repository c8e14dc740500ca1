"""Each node's cache of the other groups' statistics, so that statfs, metrics and the dashboard never wait for one.

The leader of the root group collects them, and the other nodes query the leader. Statistics that cannot be renewed are
kept and reported as outdated.
"""

import math
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import trio
from msgspec.structs import replace

from dwd.model.errors import DwError
from dwd.partitions.fan_out import FanOut
from dwd.storage.files.space import UsageElsewhere
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Wakeup
from dwd.wire import health
from dwd.wire.admin.command import Request
from dwd.wire.admin.group_statistics import STATISTICS, GroupStatistics, TotalsReport, TotalsRequest
from dwd.wire.admin.partitions import PartitionsReport
from dwd.wire.health import Symptom

RECENT_S: Final = 2.0  # the age at which statistics that are being read are renewed
_PERIOD_S: Final = 10.0  # the same for statistics that are not
_GROUP_S_MAX: Final = 4.0  # longer than it takes to pass over a replica that hangs
_LEADER_S_MAX: Final = 6.0
_NO_LISTING: Final = PartitionsReport(directories=(), groups=(), partitions=(), partitions_total=0)


class TotalsCollector:
    """The side of the leader."""

    def __init__(
        self,
        fan_out: FanOut,
        listing: Callable[[], PartitionsReport],
        eject: Callable[[dict[int, str]], Awaitable[None]],
    ) -> None:
        """Initialize the collector. `eject` gets the bricks that groups find failing; only the root group can act."""
        self._eject = eject
        self._fan_out = fan_out
        self._listing = listing
        self._collecting = trio.Lock()
        self._latest = (-math.inf, TotalsReport(figures={}, listing=_NO_LISTING))

    async def handle(self, request: TotalsRequest) -> TotalsReport:
        """Return statistics that are not older than the request allows. Raises DwError."""
        oldest = trio.current_time() - request.age_max_s
        async with self._collecting:
            if self._latest[0] < oldest:
                self._latest = (trio.current_time(), await self._collect())
            return self._latest[1]

    async def _collect(self) -> TotalsReport:
        statistics: dict[int, GroupStatistics] = {}
        problems: dict[int, str] = {}

        async def query_group(group: int) -> None:
            problems[group] = "it did not reply in time"
            try:
                with trio.move_on_after(_GROUP_S_MAX):
                    found = await self._fan_out.groups.run_command(group, STATISTICS, Request())
                    conversions = (
                        replace(conversion, path=self._fan_out.in_volume(conversion.path))
                        for conversion in found.conversions
                    )
                    statistics[group] = replace(
                        found,
                        conversions=tuple(conversions),
                        quotas=tuple(replace(row, path=self._fan_out.in_volume(row.path)) for row in found.quotas),
                    )
                    del problems[group]
            except DwError as failure:
                problems[group] = str(failure).removeprefix(f"group {group} is unavailable: ")

        await self._fan_out.paths.refresh(always=False)
        async with trio.open_nursery() as nursery:
            for group in self._fan_out.groups.running():
                nursery.start_soon(query_group, group)
        await self._eject(
            {
                brick: f"group {group}: {text}"
                for group, group_stats in statistics.items()
                for brick, text in group_stats.failing.items()
            }
        )
        listing = self._listing()
        rows = (
            replace(group, state="unavailable", problem=problems[group.id]) if group.id in problems else group
            for group in listing.groups
        )
        return TotalsReport(figures=statistics, listing=replace(listing, groups=tuple(rows)))


class GroupTotals:
    """The copy of one node."""

    def __init__(
        self,
        fan_out: FanOut,
        call_leader: Callable[[TotalsRequest], Awaitable[TotalsReport]],
        group_stats: dict[int, GroupStatistics],
        *,
        is_dormant: Callable[[], bool],
    ) -> None:
        self._fan_out = fan_out
        self._call_leader = call_leader
        self._wake = Wakeup()
        self._requested_at = -math.inf
        self._age_max_s = RECENT_S
        self._outdated: dict[int, str] = {}  # by group, with the cause
        self.group_stats: Final = group_stats
        self.listing = _NO_LISTING
        self.usage = UsageElsewhere()
        self.is_dormant: Final = is_dormant

    def changed(self) -> None:
        """Note that groups or partitions have changed."""
        self._age_max_s = 0.0
        self._wake.set()

    def wanted(self) -> None:
        """Note that the statistics are being read, which renews them in the background unless they are recent."""
        if self._fan_out.table.in_use and trio.current_time() - self._requested_at > RECENT_S:
            self._wake.set()

    async def run(self) -> None:
        """Renew the statistics until cancelled. A volume without partitions costs nothing."""
        await run_loop("group-totals", self._renew_and_wait)

    async def _renew_and_wait(self) -> None:
        if not self._fan_out.table.in_use:
            await self._wake.wait()
            return
        age_max_s, self._age_max_s = self._age_max_s, RECENT_S
        if self.is_dormant():
            self._outdated, self.listing = {}, _NO_LISTING  # it would go on reporting problems that have ended
        else:
            await self.renew(age_max_s)
        await self._wake.wait_for_tick(RECENT_S if self._outdated else _PERIOD_S)

    async def renew(self, age_max_s: float) -> None:
        """Query the leader now, with a time limit."""
        if not self._fan_out.table.in_use:
            return
        self._requested_at, report, cause = trio.current_time(), None, "the leader did not reply in time"
        try:
            with trio.move_on_after(_LEADER_S_MAX):
                report = await self._call_leader(TotalsRequest(age_max_s=age_max_s))
        except DwError as failure:
            cause = str(failure)
        running, renewed = self._fan_out.groups.running(), {} if report is None else report.figures
        if report is not None:
            self.listing, cause = report.listing, "it has not been asked yet"
        causes = {group.id: group.problem for group in self.listing.groups if report is not None}
        self._outdated = {group: causes.get(group) or cause for group in running if group not in renewed}
        self.group_stats.update(renewed)
        for ended in self.group_stats.keys() - running.keys():
            del self.group_stats[ended]
        parts = self.group_stats.values()
        self.usage = UsageElsewhere(
            sum(group_stats.used for group_stats in parts),
            sum(group_stats.inodes for group_stats in parts),
            any(group_stats.has_garbage for group_stats in parts),
            sum(group_stats.trash_bytes for group_stats in parts),
            sum(group_stats.trash_inodes for group_stats in parts),
            sum(group_stats.trash_saved for group_stats in parts),
        )

    def problems(self) -> Iterator[str]:
        """Yield the problems that `dwd status` shows for the other groups."""
        for group, cause in self._outdated.items():
            totals = "have its last known figures" if group in self.group_stats else "omit it"
            yield f"group {group} is unavailable, and the totals {totals}: {cause}"
        for row in self.listing.groups:
            if row.id in self.group_stats and row.id not in self._outdated:
                if row.state == "degraded":
                    yield f"group {row.id} is degraded: {row.problem}"
                yield from (f"group {row.id}: {text}" for text in self.group_stats[row.id].problems)

    def symptoms(self) -> Iterator[Symptom]:
        """Yield the groups that the leader has found unavailable, for the health of the other nodes."""
        for row in self.listing.groups:
            if row.state == "unavailable" and row.id in self._outdated:
                yield Symptom(
                    health.GROUP_UNAVAILABLE, f"group {row.id}", f"group {row.id} is unavailable: {row.problem}"
                )
