"""Running an admin command in the groups that have a path, or a part of the tree below it."""

import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeVar

import attrs
from msgspec.structs import replace

from dwd.model.errors import DwError, NamespaceRefusal
from dwd.model.escaping import read_name, shown_name
from dwd.model.partition_ids import root_name
from dwd.partitions.fan_out import FanOut
from dwd.partitions.paths import Location, locate
from dwd.statemachine.namespace.locate import resolve
from dwd.statemachine.namespace.partitions import remote_below
from dwd.statemachine.schema.partition_table import PartitionRecord
from dwd.storage.metadata.read_views import ShowProgress
from dwd.system.runtime.concurrency import map_concurrently
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.reports import Report

_AT_ONCE: Final = 16

_Request = TypeVar("_Request", bound=Request)
_Report = TypeVar("_Report", bound=Report)
_T = TypeVar("_T")


@attrs.frozen
class PathRouter:
    """The routing for a volume with several groups."""

    fan_out: FanOut

    async def locate(self, path: str) -> Location:
        """Return where a path is stored now."""
        await self.fan_out.metadata.refresh()
        await self.fan_out.paths.refresh()
        return locate(self.fan_out.metadata.state, read_name(path))

    async def run_at(
        self, location: Location, command: AdminCommand[_Request, _Report], request: _Request, show: ShowProgress
    ) -> _Report:
        """Run a command once in another group, with its path replaced. Errors name the volume's paths."""
        fan_out, groups = self.fan_out, self.fan_out.groups
        node = await fan_out.with_retries(lambda: groups.pick(location.group))
        try:
            return await groups.run_command(
                location.group, command, replace(request, path=shown_name(location.path)), show, node
            )
        except DwError as failure:
            if location.partition is not None:
                top, shown = top_of(location.partition), fan_out.named([location.partition.id])
                failure.args = (re.sub(rf"(?<![^\s'\"]){top}(?!\w)", lambda _: shown, str(failure)),)
            raise

    def below(self, path: str) -> list[PartitionRecord]:
        """Return the partitions of other groups that are below a path of the root group."""
        state = self.fan_out.metadata.state
        try:
            return remote_below(state, resolve(state, read_name(path)).number)
        except NamespaceRefusal:
            return []  # a mount may have yet to send the directory; otherwise the root group reports the error

    async def for_each(self, records: Sequence[PartitionRecord], call: Callable[[Location], Awaitable[_T]]) -> list[_T]:
        """Make a call for the directory of each partition, once all their groups are known to be available."""
        (await self.fan_out.gather(self.fan_out.groups.pick, {record.group for record in records})).complete()
        locations = [Location(record.group, read_name(top_of(record)), record) for record in records]
        return list((await map_concurrently(locations, call, _AT_ONCE)).values())

    async def run_below(
        self, path: str, command: AdminCommand[_Request, _Report], request: _Request, show: ShowProgress
    ) -> list[_Report]:
        """Run a command on each partition of another group below a path."""
        return await self.for_each(self.below(path), lambda location: self.run_at(location, command, request, show))


def top_of(record: PartitionRecord) -> str:
    """Return the path of a partition's directory in a group other than the root group."""
    return shown_name(b"/" + root_name(record.id))
