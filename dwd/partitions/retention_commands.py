"""The retention commands, on paths in or above other groups."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import TypeVar

import attrs
from msgspec.structs import replace

from dwd.model.cluster_version import SPANNING_FEATURES, require
from dwd.model.errors import NamespaceRefusal, NotFound, Refusal
from dwd.model.escaping import read_name
from dwd.partitions.core import merging
from dwd.partitions.feature_sync import SEALING_LABEL
from dwd.partitions.path_router import PathRouter, top_of
from dwd.partitions.paths import Location
from dwd.partitions.volume_commands import InRoot
from dwd.statemachine.namespace.locate import resolve
from dwd.statemachine.namespace.partitions import reaches_other_groups
from dwd.statemachine.schema.partition_commands import PinStubs
from dwd.storage.maintenance.retention import ALREADY_LONGER
from dwd.storage.metadata.read_views import ShowProgress
from dwd.wire.admin import retention
from dwd.wire.admin.command import AdminCommand
from dwd.wire.admin.group_statistics import SyncReport
from dwd.wire.admin.retention import RetentionChangeReport, RetentionReport, RetentionShowRequest

_Change = TypeVar("_Change", bound=retention.RetentionSetRequest | retention.HoldRequest | retention.ReleaseRequest)


@attrs.frozen
class RetentionCommands:
    """The handlers for a volume with several groups."""

    _router: PathRouter
    _synchronize: Callable[[], Awaitable[SyncReport]]
    _session: Callable[[str], AbstractAsyncContextManager[object]]  # in the root group, with a label

    async def change(
        self,
        command: AdminCommand[_Change, RetentionChangeReport],
        request: _Change,
        show: ShowProgress,
        own: InRoot[_Change, RetentionChangeReport],
    ) -> RetentionChangeReport:
        """Run `dwd retention set`, `hold` or `release`. Stubs are pinned before anything below them is sealed."""
        router, metadata = self._router, self._router.fan_out.metadata
        if not await self._involves_others(request.path):
            return await own(request)
        require(metadata.state.version, SPANNING_FEATURES, "retention and legal holds in other groups")
        refusals: list[Refusal] = []

        async def run(location: Location) -> RetentionChangeReport | None:
            try:
                if location.partition is None:
                    return await own(request)
                report = await router.run_at(location, command, request, show)
            except Refusal as refusal:
                if refusal.code != NotFound.code and ALREADY_LONGER not in str(refusal):
                    raise
                refusals.append(refusal)  # there is nothing to do in this part of the tree
                return None
            top, shown = top_of(location.partition), router.fan_out.named([location.partition.id])
            return replace(report, problems=tuple(shown + text.removeprefix(top) for text in report.problems))

        async with router.fan_out.steady(), self._session(SEALING_LABEL):
            location = await router.locate(request.path)
            below = [] if location.partition else router.below(request.path)
            stubs = tuple(record.root for record in (location.partition, *below) if record is not None)
            if not (request.dry_run or isinstance(request, retention.ReleaseRequest)):
                await metadata.perform(PinStubs(stubs))
                await metadata.barrier()
            others = await router.for_each(below, run)
            parts = list(filter(None, [await run(location), *others]))
        await self._synchronize()
        if not parts:
            raise refusals[-1]
        warnings = [str(refusal) for refusal in refusals if refusal.code != NotFound.code]
        return replace(merging.retention_change(parts, warnings), path=request.path)

    async def _involves_others(self, path: str) -> bool:
        if not path or (await self._router.locate(path)).partition is not None:
            return bool(path)
        state = self._router.fan_out.metadata.state
        try:
            return reaches_other_groups(state, resolve(state, read_name(path)).number)
        except NamespaceRefusal:
            return False  # a mount may have yet to send it; otherwise the root group reports the error

    async def show(
        self, request: RetentionShowRequest, show: ShowProgress, own: InRoot[RetentionShowRequest, RetentionReport]
    ) -> RetentionReport:
        """Run `dwd retention show`."""
        router, command, totals = self._router, retention.RETENTION_SHOW, RetentionShowRequest()
        if router.fan_out.metadata.state.version < SPANNING_FEATURES or (
            request.path and not await self._involves_others(request.path)
        ):
            return await own(request)
        async with router.fan_out.steady():
            volume = merging.retention([await own(totals), *(await router.fan_out.each(command, totals)).complete()])
            if not request.path:
                return volume
            if (location := await router.locate(request.path)).partition is not None:
                report = await router.run_at(location, command, request, show)
            else:
                report = merging.retention(
                    [await own(request), *await router.run_below(request.path, command, request, show)]
                )
        names = {hold.name for hold in report.holds}
        return replace(report, path=request.path, holds=tuple(hold for hold in volume.holds if hold.name in names))
