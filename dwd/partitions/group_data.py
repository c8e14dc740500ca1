"""The data of the other groups, as a backup or a query on this node needs it. A group that does not reply fails it."""

import logging
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

import attrs
import trio

from dwd.model.errors import DwError, Unreachable
from dwd.model.ids import NodeId, SegmentId
from dwd.model.partition_ids import ROOT_GROUP, segment_partition
from dwd.model.segment import Segment
from dwd.partitions.groups import Groups
from dwd.statemachine.schema import keys, records
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.concurrency import for_each
from dwd.wire.admin import group_data as commands
from dwd.wire.admin.command import Request

_log = logging.getLogger("dwd.partitions")
_AT_ONCE: Final = 8
_SESSION_BYTES: Final = 16
_POLL_S: Final = 0.5  # for new groups during a backup, and for one that is starting
_START_S_MAX: Final = 10.0
_RENEWAL_S: Final = 30.0
_RELEASE_S: Final = 2.0  # a hold that is not released by then expires


@attrs.frozen
class Pin:
    """A state that one replica of a group has pinned."""

    group: int
    node: NodeId
    id: int
    served: str


@attrs.frozen
class GroupData:
    """Calls to all running groups. None is made in a volume without groups."""

    _metadata: Metadata
    _groups: Groups

    async def in_each(self, perform: Callable[[int], Awaitable[None]]) -> None:
        """Run a function for every running group. Raises its first error, with the group's id."""
        failures: list[DwError] = []

        async def attempt(group: int) -> None:
            try:
                if not failures:
                    await perform(group)
            except DwError as failure:
                if group in self._groups.running():  # a group ends only when it has no data
                    is_named = f"group {group}" in str(failure)
                    failure.args = failure.args if is_named else (f"group {group}: {failure}",)
                    failures.append(failure)

        if running := self._groups.running():
            await for_each(running, _AT_ONCE, attempt)
        if failures:
            raise failures[0]

    async def _pick(self, group: int) -> NodeId:
        """Return a serving replica, waiting for a group that is starting or electing a leader. Raises Unreachable."""
        deadline = trio.current_time() + _START_S_MAX
        while trio.current_time() < deadline and group in self._groups.running():
            with suppress(Unreachable):
                return await self._groups.pick(group)
            await trio.sleep(_POLL_S)
        return await self._groups.pick(group)

    async def flush(self, *, pack: bool) -> list[str]:
        """Collect the changes that mounts have buffered, and return the mounts that did not respond."""
        silent: set[str] = set()

        async def flush(group: int) -> None:
            request, node = commands.FlushRequest(pack=pack), await self._pick(group)
            report = await self._groups.run_command(group, commands.GROUP_FLUSH, request, node=node)
            silent.update(report.silent)

        await self.in_each(flush)
        return sorted(silent)

    async def checkpoint(self, group: int, index: int = 0) -> None:
        """Have a group upload a checkpoint to the bucket; with `index`, only if none includes that. Raises DwError."""
        request = commands.CheckpointRequest(index=index)
        await self._groups.run_command(group, commands.GROUP_CHECKPOINT, request, node=await self._pick(group))

    async def pin(self, group: int) -> Pin:
        """Pin a group's state, with every change that it has acknowledged. Raises DwError."""
        node = await self._pick(group)
        report = await self._groups.run_command(group, commands.GROUP_PIN, Request(), node=node)
        return Pin(group, node, report.id, report.served)

    async def renew(self, pin: Pin, *, release: bool = False) -> None:
        """Renew or release a pin. After a failure it may expire, which read_cut() reports."""
        command = commands.GROUP_RELEASE_PIN if release else commands.GROUP_RENEW_PIN
        try:
            await self._groups.run_command(pin.group, command, commands.PinRequest(id=pin.id), node=pin.node)
        except DwError as failure:
            _log.debug("`%s` failed in group %d: %s", command.name, pin.group, failure)

    async def read_cut(self, group: int, pin: Pin | None, write: Callable[[bytes], Awaitable[object]]) -> None:
        """Copy a group's pinned state, which releases it, or else its current state. Raises DwError."""
        run = partial(self._groups.run_command, group, node=pin.node if pin else await self._pick(group))
        if pin is None:
            cut = await run(commands.GROUP_CUT, Request())
        else:
            cut = await run(commands.GROUP_COPY_PIN, commands.PinRequest(id=pin.id))
        offset = 0
        while offset < cut.length:
            part = b"".join(
                (await run(commands.GROUP_READ_CUT, commands.ReadCutRequest(id=cut.id, offset=offset))).parts
            )
            if not part:
                raise Unreachable(f"group {group} sent an incomplete copy of its metadata")
            await write(part)
            offset += len(part)

    async def find_segments(self, numbers: Sequence[SegmentId]) -> dict[SegmentId, Segment]:
        """Return the current records of those segments that still have one, in any group. Raises DwError."""
        state, found = self._metadata.state, dict[SegmentId, Segment]()
        wanted: dict[int, list[SegmentId]] = {}
        for number in numbers:
            record = state.partitions.by_id.get(segment_partition(number))
            raw = state.all_rows.get(keys.segment(number)) or state.all_rows.get(keys.garbage(number))
            if raw and (record is None or record.group == ROOT_GROUP):
                found[number] = records.SEGMENT.decode(raw)
            if record is not None:
                for group in {record.group, record.target} & self._groups.running().keys():
                    wanted.setdefault(group, []).append(number)
        for group, segment_ids in sorted(wanted.items()):  # the target of a move has the higher id
            if missing := tuple(segment for segment in segment_ids if segment not in found):
                request = commands.SegmentsRequest(segments=missing)
                report = await self._groups.run_command(group, commands.GROUP_SEGMENTS, request)
                found |= {segment.id: segment for segment in map(records.SEGMENT.decode, report.parts)}
        return found

    @asynccontextmanager
    async def held(self) -> AsyncIterator[None]:
        """Hold garbage collection in all groups, including those that begin within the block. Raises DwError.

        An exception from the block may propagate in an exception group.
        """
        holds: dict[int, tuple[str, float]] = {}  # the session, and when it was opened

        async def renew(group: int) -> None:
            closed, since = holds.get(group, ("", -_RENEWAL_S))
            if trio.current_time() - since >= _RENEWAL_S:
                request = commands.HoldRequest(opened=secrets.token_hex(_SESSION_BYTES), closed=closed)
                await self._groups.run_command(group, commands.GROUP_HOLD, request)
                holds[group] = request.opened, trio.current_time()

        async def try_to_renew(group: int) -> None:
            try:
                await renew(group)
            except DwError as failure:  # the backup fails if it then misses a segment
                _log.debug("cannot hold the garbage of group %d yet: %s", group, failure)

        async def keep() -> None:
            while self._metadata.state.partitions.in_use:
                await trio.sleep(_POLL_S)
                await self.in_each(try_to_renew)

        async def release(group: int) -> None:
            with suppress(DwError):
                await self._groups.run_command(group, commands.GROUP_HOLD, commands.HoldRequest(closed=holds[group][0]))

        try:
            await self.in_each(renew)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(keep)
                yield
                nursery.cancel_scope.cancel()
        finally:
            with trio.move_on_after(_RELEASE_S, shield=True):
                await for_each(holds, _AT_ONCE, release)
