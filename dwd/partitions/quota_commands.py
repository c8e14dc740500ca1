"""The quota commands, on directories in or above other groups."""

from collections.abc import Awaitable, Callable
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.model.errors import Refusal, Unreachable
from dwd.model.escaping import read_name
from dwd.model.ids import ROOT
from dwd.model.limits import QUOTA_WINDOW_S
from dwd.model.partition_ids import ROOT_GROUP
from dwd.partitions.path_router import PathRouter
from dwd.partitions.volume_commands import InRoot
from dwd.statemachine.namespace.locate import resolve
from dwd.storage.metadata.read_views import ShowProgress
from dwd.wire.admin import quotas
from dwd.wire.admin.group_statistics import SyncReport
from dwd.wire.admin.protocol import Progress

_POLL_S: Final = 0.25


@attrs.frozen
class QuotaCommands:
    """The handlers for a volume with several groups."""

    _router: PathRouter
    _synchronize: Callable[[], Awaitable[SyncReport]]

    async def quota_set(
        self,
        request: quotas.QuotaSetRequest,
        show: ShowProgress,
        own: InRoot[quotas.QuotaSetRequest, quotas.QuotaSetReport],
    ) -> quotas.QuotaSetReport:
        """Run `dwd quota set`."""
        if (location := await self._router.locate(request.path)).group == ROOT_GROUP:
            if self._router.below(request.path):
                await self._wait_for_groups(request.path, show)
                await own(request)
                await self._wait_for_groups(request.path, show)
                await trio.sleep(QUOTA_WINDOW_S)  # until no mount relies on an older limit or usage
            return await own(request)  # with the usage of all groups
        report = await self._router.run_at(location, quotas.QUOTA_SET, request, show)
        return replace(report, path=self._router.fan_out.in_volume(report.path))

    async def quota_boundary(
        self,
        request: quotas.BoundaryRequest,
        show: ShowProgress,
        own: InRoot[quotas.BoundaryRequest, quotas.BoundaryReport],
    ) -> quotas.BoundaryReport:
        """Find or prepare the quota that bounds a token's scope."""
        if (location := await self._router.locate(request.path)).group == ROOT_GROUP:
            if not request.prepares or (await own(replace(request, prepares=False))).directory == ROOT:
                return await own(request)
            await self._wait_for_groups(request.path, show)
            report = await own(request)
            await self._wait_for_groups(request.path, show)
            return report
        return await self._router.run_at(location, quotas.QUOTA_BOUNDARY, request, show)

    async def quota_remove(
        self,
        request: quotas.QuotaRemoveRequest,
        show: ShowProgress,
        own: InRoot[quotas.QuotaRemoveRequest, quotas.QuotaRemoveReport],
    ) -> quotas.QuotaRemoveReport:
        """Run `dwd quota rm`."""
        if (location := await self._router.locate(request.path)).group == ROOT_GROUP:
            report = await own(request)
            if self._router.below(request.path):
                await self._synchronize()  # a group that is unavailable drops its row when it returns
            return report
        return replace(await self._router.run_at(location, quotas.QUOTA_RM, request, show), removed=request.path)

    async def _sync_below(self, path: str) -> SyncReport:
        """Have the groups updated. Raises Unreachable if one that has a part of the tree does not reply."""

        async def attempt() -> SyncReport:
            report = await self._synchronize()
            for group in sorted(
                {ROOT_GROUP, *(record.group for record in self._router.below(path))} & report.problems.keys()
            ):
                raise Unreachable(f"{report.problems[group]}; see `dwd partition ls`")
            return report

        return await self._router.fan_out.with_retries(attempt)

    async def _wait_for_groups(self, path: str, show: ShowProgress) -> None:
        """Wait until a directory's quota, if it has one, covers all groups. Raises Refusal if quotas would nest."""
        metadata = self._router.fan_out.metadata
        while below := {record.id for record in self._router.below(path)}:
            report = await self._sync_below(path)
            if nested := below.intersection(report.with_quotas):
                raise Refusal(
                    f"quotas cannot be nested: {path} overlaps a quota in {self._router.fan_out.named([min(nested)])}"
                )
            await metadata.refresh()
            quota = metadata.state.quotas.of_directory(resolve(metadata.state, read_name(path)).number)
            if quota is None or quota.id not in report.counting:
                return
            show(Progress(quota.total_inodes, 0, "inodes", "counting existing files"))
            await trio.sleep(_POLL_S)
