"""The admin commands that concern the whole volume: each runs in every group, and the reports are combined."""

from collections.abc import Awaitable, Callable
from typing import TypeAlias, TypeVar

import attrs
from msgspec.structs import replace

from dwd.partitions.core import merging, volume_statistics
from dwd.partitions.fan_out import FanOut
from dwd.partitions.node_counters import NodeCounters
from dwd.partitions.totals import GroupTotals
from dwd.storage.maintenance.placement_reports import NO_QUORUM
from dwd.storage.maintenance.quotas import quota_page
from dwd.storage.metadata.read_views import ShowProgress
from dwd.wire.admin import bricks, locks, protection, quotas
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.reports import Report, StatisticsReport, StatusReport

_Request = TypeVar("_Request", bound=Request)
_Report = TypeVar("_Report", bound=Report)
InRoot: TypeAlias = Callable[[_Request], Awaitable[_Report]]  # runs a command in the root group only


@attrs.frozen
class VolumeCommands:
    """The handlers for a volume with several groups."""

    _fan_out: FanOut
    _totals: GroupTotals
    _counters: NodeCounters

    async def _everywhere(
        self, command: AdminCommand[_Request, _Report], request: _Request, own: InRoot[_Request, _Report]
    ) -> list[_Report]:
        return [await own(request), *(await self._fan_out.each(command, request)).complete()]

    async def status(self, request: _Request, _: ShowProgress, own: InRoot[_Request, StatusReport]) -> StatusReport:
        """Run `dwd status`."""
        await self._totals.renew(0)
        return volume_statistics.status(
            await own(request), list(self._totals.group_stats.values()), list(self._totals.problems())
        )

    async def renewed(self, request: _Request, _: ShowProgress, own: InRoot[_Request, _Report]) -> _Report:
        """Run a command that reads the node's copy of the groups' statistics."""
        await self._totals.renew(0)
        await self._counters.renew()
        return await own(request)

    async def statistics(
        self, request: _Request, _: ShowProgress, own: InRoot[_Request, StatisticsReport]
    ) -> StatisticsReport:
        """Run `dwd statistics`."""
        await self._counters.renew()
        return StatisticsReport(values=self._counters.added_to((await own(request)).values))

    async def what_if(
        self,
        request: protection.WhatIfLoseRequest,
        show: ShowProgress,
        own: InRoot[protection.WhatIfLoseRequest, protection.WhatIfReport],
    ) -> protection.WhatIfReport:
        """Run `dwd what-if lose`."""
        async with self._fan_out.steady():
            first = await own(request)
            if first.warning == NO_QUORUM:  # no mount works without the root group
                nodes = (node for node in self._fan_out.metadata.state.nodes() if node.is_present)
                request = replace(request, lost=(*request.lost, *(f"node:{node.id}" for node in nodes)))
            replies = await self._fan_out.each(protection.WHAT_IF_LOSE, request, show)
            replies.complete()
        others = [
            replace(report, warning=f"group {group} would have no quorum: none of its files could be read")
            if report.warning == NO_QUORUM != first.warning
            else report
            for group, report in replies.results.items()
        ]
        return merging.what_if([first, *others], self._fan_out.in_volume, request.limit)

    async def balance(
        self,
        request: bricks.BrickBalanceRequest,
        _: ShowProgress,
        own: InRoot[bricks.BrickBalanceRequest, bricks.BalanceReport],
    ) -> bricks.BalanceReport:
        """Run `dwd brick balance`."""
        return merging.balance(await self._everywhere(bricks.BRICK_BALANCE, request, own))

    async def scrub_start(
        self,
        request: protection.ScrubStartRequest,
        show: ShowProgress,
        own: InRoot[protection.ScrubStartRequest, protection.ScrubReport],
    ) -> protection.ScrubReport:
        """Run `dwd scrub start`. A partition that moves meanwhile could miss both passes, which is an error."""
        if not request.wait:
            return merging.scrub(await self._everywhere(protection.SCRUB_START, request, own))
        async with self._fan_out.steady():
            first = await own(request)
            return merging.scrub([first, *(await self._fan_out.each(protection.SCRUB_START, request, show)).complete()])

    async def scrub_status(
        self,
        request: protection.ScrubStatusRequest,
        _: ShowProgress,
        own: InRoot[protection.ScrubStatusRequest, protection.ScrubReport],
    ) -> protection.ScrubReport:
        """Run `dwd scrub status`."""
        return merging.scrub(await self._everywhere(protection.SCRUB_STATUS, request, own))

    async def heal(
        self, request: _Request, _: ShowProgress, own: InRoot[_Request, protection.HealReport]
    ) -> protection.HealReport:
        """Run `dwd heal status` or `dwd heal set`. The supervisor passes the limits on to this node's groups."""
        first = await own(request)
        replies = await self._fan_out.each(protection.HEAL_STATUS, protection.HealStatusRequest())
        report = merging.heal([first, *replies.results.values()])
        if not replies.failures:
            return report
        problem = merging.joined([f"these figures are incomplete: {replies.missing}", report.problem])
        state = "waiting" if report.healing.state == "whole" else report.healing.state
        return replace(report, problem=problem, healing=replace(report.healing, state=state, problem=problem))

    async def locks(
        self, request: locks.LockListRequest, _: ShowProgress, own: InRoot[locks.LockListRequest, locks.LocksReport]
    ) -> locks.LocksReport:
        """Run `dwd lock ls`."""
        async with self._fan_out.steady():
            parts = await self._everywhere(locks.LOCK_LS, request, own)
        rows = sorted((row for report in parts for row in report.locks), key=lambda row: row.inode)
        return replace(merging.summed(parts, "locks_total"), locks=tuple(rows[: locks.LOCKS_LISTED_MAX]))

    async def quotas(
        self,
        request: quotas.QuotaListRequest,
        _: ShowProgress,
        own: InRoot[quotas.QuotaListRequest, quotas.QuotasReport],
    ) -> quotas.QuotasReport:
        """Run `dwd quota ls`."""
        fan_out = self._fan_out

        async def of_group(group: int) -> list[quotas.QuotaRow]:
            rows = await _all_quotas(lambda page: fan_out.groups.run_command(group, quotas.QUOTA_LS, page))
            return [replace(row, path=fan_out.in_volume(row.path)) for row in rows]

        async with fan_out.steady():
            parts = [await _all_quotas(own), *(await fan_out.gather(of_group)).complete()]
        return quota_page([row for part in parts for row in part], request.offset)


async def _all_quotas(fetch_page: InRoot[quotas.QuotaListRequest, quotas.QuotasReport]) -> list[quotas.QuotaRow]:
    rows: list[quotas.QuotaRow] = []
    while True:
        page = await fetch_page(quotas.QuotaListRequest(offset=len(rows)))
        rows += page.quotas
        if not page.quotas or len(rows) >= page.quotas_total:
            return rows
