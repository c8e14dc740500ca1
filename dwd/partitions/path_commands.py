"""The commands for placement, read levels and protection modes, on paths in or above other groups."""

from itertools import compress
from typing import Final

import attrs
from msgspec.structs import replace

from dwd.model.escaping import read_name, shown_name
from dwd.model.ids import ROOT
from dwd.model.partition_ids import ROOT_GROUP
from dwd.model.protection import parse_protection
from dwd.partitions.core import merging
from dwd.partitions.path_router import PathRouter, top_of
from dwd.partitions.paths import Location
from dwd.partitions.volume_commands import InRoot
from dwd.statemachine.namespace.locate import check_expected, resolve
from dwd.statemachine.namespace.partitions import reaches_other_groups
from dwd.statemachine.namespace.policies import ruler, ruling
from dwd.statemachine.schema.commands import SetPolicy
from dwd.statemachine.schema.partition_table import PartitionRecord
from dwd.storage.maintenance.placement_reports import volume_path
from dwd.storage.maintenance.protection import INHERIT_WORDS
from dwd.storage.metadata.read_views import ShowProgress
from dwd.wire.admin import protection
from dwd.wire.admin.cluster import READ_LEVEL, ReadLevelReport, ReadLevelRequest

_NAMED_MAX: Final = 3


@attrs.frozen
class PathCommands:
    """The handlers for a volume with several groups."""

    _router: PathRouter

    async def where(
        self,
        request: protection.WhereRequest,
        show: ShowProgress,
        own: InRoot[protection.WhereRequest, protection.WhereReport],
    ) -> protection.WhereReport:
        """Run `dwd where`."""
        volume_path(request.path)
        async with self._router.fan_out.steady():
            if (location := await self._router.locate(request.path)).group != ROOT_GROUP:
                return replace(await self._router.run_at(location, protection.WHERE, request, show), path=request.path)
            first = await own(request)
            others = await self._router.run_below(request.path, protection.WHERE, request, show)
        return merging.where([first, *others], request.limit)

    async def read_level(
        self, request: ReadLevelRequest, show: ShowProgress, own: InRoot[ReadLevelRequest, ReadLevelReport]
    ) -> ReadLevelReport:
        """Run `dwd read-level`. The volume's own level reaches the groups with the nodes and bricks."""
        name = volume_path(request.path)
        async with self._router.fan_out.steady():
            if (location := await self._router.locate(request.path)).group != ROOT_GROUP:
                return replace(await self._router.run_at(location, READ_LEVEL, request, show), path=request.path)
            first = await own(request)
            if not request.level or resolve(self._router.fan_out.metadata.state, name).number == ROOT:
                return first
            return merging.summed(
                [first, *await self._router.run_below(request.path, READ_LEVEL, request, show)], "changed"
            )

    async def protect(
        self,
        request: protection.ProtectRequest,
        show: ShowProgress,
        own: InRoot[protection.ProtectRequest, protection.ProtectReport],
    ) -> protection.ProtectReport:
        """Run `dwd protect`."""
        volume_path(request.path)
        location = await self._router.locate(request.path)
        if location.partition is None:
            state = self._router.fan_out.metadata.state
            if not reaches_other_groups(state, resolve(state, read_name(request.path)).number):
                return await own(request)
            async with self._router.fan_out.steady():
                return await self._protect_above(request, show, own)
        is_top = shown_name(location.path) == top_of(location.partition)
        named = await self._with_inherited(location, location.partition, request, show) if is_top else request
        report = await self._protect_at(location, named, show)
        if is_top and (request.mode or request.revert) and not request.dry_run:  # the stub tells whether it inherits
            policy = parse_protection(report.policy) if report.policy and named is request else None
            await self._router.fan_out.metadata.perform(SetPolicy(location.partition.root, policy))
        return replace(report, path=request.path)

    async def _protect_at(
        self, location: Location, request: protection.ProtectRequest, show: ShowProgress
    ) -> protection.ProtectReport:
        report = await self._router.run_at(location, protection.PROTECT, request, show)
        conversion = report.conversion
        return replace(
            report, conversion=conversion and replace(conversion, path=self._router.fan_out.in_volume(conversion.path))
        )

    async def _protect_above(
        self,
        request: protection.ProtectRequest,
        show: ShowProgress,
        own: InRoot[protection.ProtectRequest, protection.ProtectReport],
    ) -> protection.ProtectReport:
        """Run `dwd protect` on a directory and on the partitions of other groups that inherit from it.

        A partition whose mode is neither the old nor the new one was given it separately, and keeps it.
        """
        router, status = self._router, protection.ProtectRequest(path=request.path)
        state = router.fan_out.metadata.state
        top = resolve(state, read_name(request.path)).number
        check_expected(request.path, top, request.if_inode)  # the partitions are chosen by this lookup
        heirs = [record for record in router.below(request.path) if ruler(state, record.root) == ruler(state, top)]
        before = await own(status)
        parts = await router.for_each(heirs, lambda location: self._protect_at(location, status, show))
        if request.mode or request.revert:
            above = ruling(state, state.inode(top).parent) if top != ROOT else None
            inherited = {before.protection if ruling(state, top) else None, before.previous or (above and above.name)}
            first = await own(request)
            mode = first.policy or (above.name if above else "default")
            request = replace(request, mode=mode, revert=False, if_inode=None)
            follows = [part.policy in inherited or part.policy in {None, request.mode} for part in parts]
            if kept := [record.id for record, is_heir in zip(heirs, follows, strict=True) if not is_heir]:
                text = f"{len(kept)} partitions keep their own mode, such as {router.fan_out.named(kept[:_NAMED_MAX])}"
                first = replace(first, warning=merging.joined([first.warning, text]))
        else:
            follows = [part.conversion is not None for part in parts]
            first = await own(request) if before.conversion or not any(follows) else before
        chosen = list(compress(heirs, follows))
        return merging.protect(
            [first, *await router.for_each(chosen, lambda location: self._protect_at(location, request, show))]
        )

    async def _with_inherited(
        self, location: Location, record: PartitionRecord, request: protection.ProtectRequest, show: ShowProgress
    ) -> protection.ProtectRequest:
        """Name the mode that a partition's directory is to inherit, because its group cannot see the parent."""
        state = self._router.fan_out.metadata.state
        inherited = ruling(state, state.inode(record.root).parent)
        if inherited is None:
            return request
        if request.revert and not request.mode:
            now = await self._router.run_at(
                location, protection.PROTECT, protection.ProtectRequest(path=request.path), show
            )
            return request if now.previous else replace(request, revert=False, mode=inherited.name)
        return replace(request, mode=inherited.name) if request.mode.strip().lower() in INHERIT_WORDS else request
