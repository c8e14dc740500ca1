"""Every node's copy of the other groups' figures, so that statfs, metrics and the dashboard never wait for a group.

The leader of the root group collects them, and the other nodes ask the leader. Figures that cannot be renewed are kept
and reported as outdated.
"""

import math
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import trio
from msgspec.structs import replace

from dwd.files.space import UsageElsewhere
from dwd.model.errors import DwError
from dwd.partitions.fan_out import FanOut
from dwd.runtime.aligned_ticks import until_next_beat
from dwd.wire import health
from dwd.wire.admin.command import Request
from dwd.wire.admin.group_figures import FIGURES, GroupFigures, TotalsReport, TotalsRequest
from dwd.wire.admin.partitions import PartitionsReport
from dwd.wire.health import Symptom

RECENT_S: Final = 2.0  # the age at which figures that are being read are renewed
_PERIOD_S: Final = 10.0  # the same for figures that are not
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

    async def answer(self, request: TotalsRequest) -> TotalsReport:
        """Return figures that are not older than the request allows. Raises DwError."""
        oldest = trio.current_time() - request.age_max_s
        async with self._collecting:
            if self._latest[0] < oldest:
                self._latest = (trio.current_time(), await self._collect())
            return self._latest[1]

    async def _collect(self) -> TotalsReport:
        figures: dict[int, GroupFigures] = {}
        problems: dict[int, str] = {}

        async def ask(group: int) -> None:
            problems[group] = "it did not reply in time"
            try:
                with trio.move_on_after(_GROUP_S_MAX):
                    found = await self._fan_out.groups.run_command(group, FIGURES, Request())
                    conversions = (replace(one, path=self._fan_out.in_volume(one.path)) for one in found.conversions)
                    figures[group] = replace(found, conversions=tuple(conversions))
                    del problems[group]
            except DwError as failure:
                problems[group] = str(failure).removeprefix(f"group {group} is unavailable: ")

        await self._fan_out.paths.refresh(always=False)
        async with trio.open_nursery() as nursery:
            for group in self._fan_out.groups.running():
                nursery.start_soon(ask, group)
        await self._eject(
            {brick: f"group {group}: {text}" for group, one in figures.items() for brick, text in one.failing.items()}
        )
        listing = self._listing()
        rows = (
            replace(one, state="unavailable", problem=problems[one.id]) if one.id in problems else one
            for one in listing.groups
        )
        return TotalsReport(figures=figures, listing=replace(listing, groups=tuple(rows)))


class GroupTotals:
    """The copy of one node."""

    def __init__(self, fan_out: FanOut, ask_leader: Callable[[TotalsRequest], Awaitable[TotalsReport]]) -> None:
        self._fan_out = fan_out
        self._ask_leader = ask_leader
        self._wake = trio.Event()
        self._asked_at = -math.inf
        self._age_max_s = RECENT_S
        self._outdated: dict[int, str] = {}  # by group, with the cause
        self.figures: dict[int, GroupFigures] = {}
        self.listing = _NO_LISTING
        self.usage = UsageElsewhere()

    def changed(self) -> None:
        """Note that groups or partitions have changed."""
        self._age_max_s = 0.0
        self._wake.set()

    def wanted(self) -> None:
        """Note that the figures are being read, which renews them in the background unless they are recent."""
        if self._fan_out.table.in_use and trio.current_time() - self._asked_at > RECENT_S:
            self._wake.set()

    async def run(self) -> None:
        """Renew the figures until cancelled. A volume without partitions costs nothing."""
        while True:
            self._wake = trio.Event()
            if not self._fan_out.table.in_use:
                await self._wake.wait()
                continue
            age_max_s, self._age_max_s = self._age_max_s, RECENT_S
            await self.renew(age_max_s)
            with until_next_beat(RECENT_S if self._outdated else _PERIOD_S):
                await self._wake.wait()

    async def renew(self, age_max_s: float) -> None:
        """Ask the leader now, with a time limit."""
        if not self._fan_out.table.in_use:
            return
        self._asked_at, report, cause = trio.current_time(), None, "the leader did not reply in time"
        try:
            with trio.move_on_after(_LEADER_S_MAX):
                report = await self._ask_leader(TotalsRequest(age_max_s=age_max_s))
        except DwError as failure:
            cause = str(failure)
        running, renewed = self._fan_out.groups.running(), {} if report is None else report.figures
        if report is not None:
            self.listing, cause = report.listing, "it has not been asked yet"
        causes = {one.id: one.problem for one in self.listing.groups if report is not None}
        self._outdated = {group: causes.get(group) or cause for group in running if group not in renewed}
        self.figures = {group: one for group, one in (self.figures | renewed).items() if group in running}
        parts = self.figures.values()
        self.usage = UsageElsewhere(
            sum(one.used for one in parts), sum(one.inodes for one in parts), any(one.has_garbage for one in parts)
        )

    def problems(self) -> Iterator[str]:
        """Yield the problems that `dwd status` shows for the other groups."""
        for group, cause in self._outdated.items():
            totals = "have its last known figures" if group in self.figures else "omit it"
            yield f"group {group} is unavailable, and the totals {totals}: {cause}"
        for row in self.listing.groups:
            if row.id in self.figures and row.id not in self._outdated:
                if row.state == "degraded":
                    yield f"group {row.id} is degraded: {row.problem}"
                yield from (f"group {row.id}: {text}" for text in self.figures[row.id].problems)

    def symptoms(self) -> Iterator[Symptom]:
        """Yield the groups that the leader has found unavailable, for the health of the other nodes."""
        for row in self.listing.groups:
            if row.state == "unavailable" and row.id in self._outdated:
                yield Symptom(
                    health.GROUP_UNAVAILABLE, f"group {row.id}", f"group {row.id} is unavailable: {row.problem}"
                )
