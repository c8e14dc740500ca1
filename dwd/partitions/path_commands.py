"""The admin commands that take a path: each runs in the groups that have the path, and reports the volume's paths."""

import re
from typing import Final, TypeVar

import attrs
from msgspec.structs import replace

from dwd.model.combinations import Combination
from dwd.model.errors import DwError, Refusal
from dwd.model.escaping import read_name, shown_name
from dwd.model.ids import ROOT
from dwd.model.partition_ids import ROOT_GROUP, root_name
from dwd.partitions.core import merging
from dwd.partitions.fan_out import FanOut
from dwd.partitions.paths import Location, locate
from dwd.partitions.volume_commands import InRoot
from dwd.statemachine.namespace.locate import resolve
from dwd.statemachine.namespace.partitions import ancestors, reaches_other_groups
from dwd.statemachine.namespace.policies import ruling
from dwd.statemachine.schema.partition_table import PartitionRecord
from dwd.storage.maintenance.placement_reports import volume_path
from dwd.storage.maintenance.protection import INHERIT_WORDS
from dwd.storage.metadata.read_views import ShowProgress
from dwd.wire.admin import protection, quotas, retention
from dwd.wire.admin.cluster import READ_LEVEL, ReadLevelReport, ReadLevelRequest
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.reports import Report

_NAMED_MAX: Final = 3

_Retention = TypeVar("_Retention", bound=retention.RetentionSetRequest | retention.HoldRequest)
_RetentionQuery = TypeVar("_RetentionQuery", bound=retention.ReleaseRequest | retention.RetentionShowRequest)
_Request = TypeVar("_Request", bound=Request)
_Report = TypeVar("_Report", bound=Report)


@attrs.frozen
class PathCommands:
    """The handlers for a volume with several groups."""

    _fan_out: FanOut

    async def _locate(self, path: str) -> Location:
        await self._fan_out.metadata.refresh()
        await self._fan_out.paths.refresh()
        return locate(self._fan_out.metadata.state, read_name(path))

    async def _run_at(
        self, location: Location, command: AdminCommand[_Request, _Report], request: _Request, show: ShowProgress
    ) -> _Report:
        """Run a command once in another group, with its path replaced. Errors name the volume's paths."""
        fan_out, groups = self._fan_out, self._fan_out.groups
        node = await fan_out.with_retries(lambda: groups.pick(location.group))
        try:
            return await groups.run_command(
                location.group, command, replace(request, path=shown_name(location.path)), show, node
            )
        except DwError as failure:
            if location.partition is not None:
                top, shown = _top(location.partition), fan_out.named([location.partition.id])
                failure.args = (re.sub(rf"(?<![^\s'\"]){top}(?!\w)", lambda _: shown, str(failure)),)
            raise

    def _below(self, path: str) -> list[PartitionRecord]:
        """Return the partitions of other groups that are below a path of the root group. Raises NamespaceRefusal."""
        state, table = self._fan_out.metadata.state, self._fan_out.table
        top = resolve(state, read_name(path)).number
        inside = {inode for inode in table.directories if top in ancestors(state, inode)}
        records = (table.by_id[partition_id] for partition_id in sorted(table.elsewhere))
        return [
            record
            for record in records
            if record.group != ROOT_GROUP and not record.removed and state.inode(record.root).parent in inside
        ]

    async def _run_below(
        self, path: str, command: AdminCommand[_Request, _Report], request: _Request, show: ShowProgress
    ) -> list[_Report]:
        """Run a command that is safe to repeat on each partition of another group below a path."""
        records = self._below(path)

        async def in_group(group: int) -> list[_Report]:
            tops = [replace(request, path=_top(record)) for record in records if record.group == group]
            return [await self._fan_out.groups.run_command(group, command, request, show) for request in tops]

        replies = await self._fan_out.gather(in_group, {record.group for record in records})
        return [report for reports in replies.complete() for report in reports]

    def _spanned(self, path: str) -> str:
        """Return a phrase that names the partitions of other groups at or below a path of the root group, or ""."""
        state = self._fan_out.metadata.state
        if not reaches_other_groups(state, resolve(state, read_name(path)).number):
            return ""
        below = [partition.id for partition in self._below(path)]
        if not below:
            return f"{path} is or contains a partition that is changing groups"
        more = f" and {len(below) - _NAMED_MAX} more" if len(below) > _NAMED_MAX else ""
        return f"{path} contains partitions of other groups ({self._fan_out.named(below[:_NAMED_MAX])}{more})"

    async def where(
        self,
        request: protection.WhereRequest,
        show: ShowProgress,
        own: InRoot[protection.WhereRequest, protection.WhereReport],
    ) -> protection.WhereReport:
        """Run `dwd where`."""
        volume_path(request.path)
        async with self._fan_out.steady():
            if (location := await self._locate(request.path)).group != ROOT_GROUP:
                return replace(await self._run_at(location, protection.WHERE, request, show), path=request.path)
            first = await own(request)
            others = await self._run_below(request.path, protection.WHERE, request, show)
        return merging.where([first, *others], request.limit)

    async def read_level(
        self, request: ReadLevelRequest, show: ShowProgress, own: InRoot[ReadLevelRequest, ReadLevelReport]
    ) -> ReadLevelReport:
        """Run `dwd read-level`. The volume's own level reaches the groups with the nodes and bricks."""
        name = volume_path(request.path)
        async with self._fan_out.steady():
            if (location := await self._locate(request.path)).group != ROOT_GROUP:
                return replace(await self._run_at(location, READ_LEVEL, request, show), path=request.path)
            first = await own(request)
            if not request.level or resolve(self._fan_out.metadata.state, name).number == ROOT:
                return first
            return merging.summed([first, *await self._run_below(request.path, READ_LEVEL, request, show)], "changed")

    async def protect(
        self,
        request: protection.ProtectRequest,
        show: ShowProgress,
        own: InRoot[protection.ProtectRequest, protection.ProtectReport],
    ) -> protection.ProtectReport:
        """Run `dwd protect`."""
        volume_path(request.path)
        location = await self._locate(request.path)
        if location.partition is None:
            if (request.mode or request.revert) and (spanned := self._spanned(request.path)):
                raise Refusal(
                    f"{spanned}, and a protection mode is not inherited across groups; set it on each partition "
                    "and on the other directories separately"
                )
            return await own(request)
        if shown_name(location.path) == _top(location.partition):
            request = await self._with_inherited(location, location.partition, request, show)
        report = await self._run_at(location, protection.PROTECT, request, show)
        conversion = report.conversion and replace(
            report.conversion, path=self._fan_out.in_volume(report.conversion.path)
        )
        return replace(report, path=request.path, conversion=conversion)

    async def _with_inherited(
        self, location: Location, record: PartitionRecord, request: protection.ProtectRequest, show: ShowProgress
    ) -> protection.ProtectRequest:
        """Name the mode that a partition's directory is to inherit, because its group cannot see the parent."""
        state = self._fan_out.metadata.state
        inherited = ruling(state, state.inode(record.root).parent)
        if inherited is None:
            return request
        if request.revert and not request.mode:
            now = await self._run_at(location, protection.PROTECT, protection.ProtectRequest(path=request.path), show)
            return request if now.previous else replace(request, revert=False, mode=inherited.name)
        return replace(request, mode=inherited.name) if request.mode.strip().lower() in INHERIT_WORDS else request

    async def quota_set(
        self,
        request: quotas.QuotaSetRequest,
        show: ShowProgress,
        own: InRoot[quotas.QuotaSetRequest, quotas.QuotaSetReport],
    ) -> quotas.QuotaSetReport:
        """Run `dwd quota set`."""
        if (location := await self._locate(request.path)).group == ROOT_GROUP:
            return await own(request)
        report = await self._run_at(location, quotas.QUOTA_SET, request, show)
        return replace(report, path=self._fan_out.in_volume(report.path))

    async def quota_boundary(
        self,
        request: quotas.BoundaryRequest,
        show: ShowProgress,
        own: InRoot[quotas.BoundaryRequest, quotas.BoundaryReport],
    ) -> quotas.BoundaryReport:
        """Find or prepare the quota that bounds a token's scope."""
        if (location := await self._locate(request.path)).group == ROOT_GROUP:
            return await own(request)
        return await self._run_at(location, quotas.QUOTA_BOUNDARY, request, show)

    async def quota_remove(
        self,
        request: quotas.QuotaRemoveRequest,
        show: ShowProgress,
        own: InRoot[quotas.QuotaRemoveRequest, quotas.QuotaRemoveReport],
    ) -> quotas.QuotaRemoveReport:
        """Run `dwd quota rm`."""
        if (location := await self._locate(request.path)).group == ROOT_GROUP:
            return await own(request)
        return replace(await self._run_at(location, quotas.QUOTA_RM, request, show), removed=request.path)

    async def retain(self, request: _Retention, _: ShowProgress, own: InRoot[_Retention, _Report]) -> _Report:
        """Run `dwd retention set` or `dwd retention hold`, unless that would leave out files of another group."""
        await self._check_in_root(request.path)
        if spanned := self._spanned(request.path):
            raise Refusal(f"{spanned}: {Combination.RETENTION_GROUPS.message}")
        return await own(request)

    async def retained(
        self, request: _RetentionQuery, _: ShowProgress, own: InRoot[_RetentionQuery, _Report]
    ) -> _Report:
        """Run `dwd retention release` or `dwd retention show`."""
        await self._check_in_root(request.path)
        return await own(request)

    async def _check_in_root(self, path: str) -> None:
        if (location := await self._locate(path)).group != ROOT_GROUP:
            raise Refusal(f"{path} is in group {location.group}: {Combination.RETENTION_GROUPS.message}")


def _top(record: PartitionRecord) -> str:
    """Return the path of a partition's directory in a group other than the root group."""
    return shown_name(b"/" + root_name(record.id))
