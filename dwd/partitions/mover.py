"""The coordinator of a partition's move to another group (ADR 63).

The rows are copied while the source group serves the partition. Its leases are then recalled, it is frozen, the last
changes are copied, and the target group activates it. No step is ever repeated: after any failure, this or a later
coordinator *resolves* the move, which completes it if the target group has activated the partition and cancels it
otherwise.
"""

import errno
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import attrs
import trio

from dwd.model.errors import DwError, NamespaceRefusal, Overloaded, Refusal, Unreachable
from dwd.model.ids import NodeId
from dwd.model.partition_ids import ROOT_GROUP, first_index
from dwd.partitions.ports import GroupCalls, GroupLog, ReplyT
from dwd.statemachine.schema import partition_commands as steps
from dwd.statemachine.schema.partition_table import PartitionRecord
from dwd.wire import group_messages as wire

_log = logging.getLogger("dwd.partitions")
_SMALL_BACKLOG: Final = 2048  # changed rows that may be left for the pause
_CATCH_UP_S_MAX: Final = 120.0
_DRAIN_S_MAX: Final = 75.0  # longer than a mount may take to return a lease
_DRAIN_POLL_S: Final = 0.02
_ROWS_PER_COMMAND: Final = 1024


@attrs.define
class MoveProgress:
    """How far a move has come."""

    rows: int = 0  # copied so far
    stage: str = "starting"
    pause_s: float = 0.0  # the longest time for which no group served a partition


@attrs.frozen
class _Replica:
    """The replica through which one group takes part in a move."""

    calls: GroupCalls
    group: int
    node: NodeId

    async def request(self, request: wire.GroupRequest, reply: type[ReplyT]) -> ReplyT:
        return await self.calls.request(self.group, self.node, request, reply)

    async def apply(self, operation: steps.PartitionOperation) -> int:
        return (await self.request(wire.Apply(operation), wire.Applied)).value


@attrs.frozen
class Mover:
    """Moves partitions. Use it on the leader of the root group; a former leader's steps are refused."""

    _root: GroupLog
    _calls: GroupCalls
    _upload_checkpoint: Callable[[int, int], Awaitable[None]]

    async def move(self, partition: int, target: int, progress: MoveProgress) -> None:
        """Move a partition to a group with a higher id.

        Raises:
            DwError: it stays where it was, or else the move is left for resolve().
        """
        if (known := self._root.state.partitions.by_id.get(partition)) is not None:
            await self._upload_checkpoint(ROOT_GROUP, known.changed)  # only the root group has its name
            if known.group != ROOT_GROUP:  # a group's first checkpoint waits for no other
                await self._upload_checkpoint(known.group, first_index(known.group))
        await self._perform(steps.PlanMove(partition, target))
        await self._root.barrier()
        record, frozen_at = self._root.state.partitions.by_id[partition], [0.0]
        try:
            await self._transfer(record, progress, frozen_at.append)
        except DwError:
            if not await self.resolve(record):
                raise
        else:
            await self.resolve(record)
        progress.pause_s = max(progress.pause_s, trio.current_time() - frozen_at[-1])

    async def _perform(self, step: steps.PlanMove | steps.PublishMove) -> None:
        """Log a step in the root group, after any write barrier that it must not overlap."""
        deadline = trio.current_time() + _DRAIN_S_MAX
        while True:
            try:
                await self._root.perform(step)
            except NamespaceRefusal as refusal:
                if refusal.number != errno.EAGAIN or trio.current_time() > deadline:
                    raise
                await trio.sleep(_DRAIN_POLL_S)
            else:
                return

    async def _replica(self, group: int) -> _Replica:
        return _Replica(self._calls, group, await self._calls.pick(group))

    async def _transfer(
        self, record: PartitionRecord, progress: MoveProgress, freezing: Callable[[float], None]
    ) -> None:
        source, target = await self._replica(record.group), await self._replica(record.target)
        copy = _Copy(source, target, record.id, record.plan, progress)
        found = await source.request(wire.BeginExport(record.id, record.plan), wire.PartitionFound)
        if found.obstacle:
            raise Refusal(found.obstacle)
        await target.apply(steps.BeginImport(record.id, record.plan, record.root, record.generation + 1))
        await copy.copy_rows()
        await copy.catch_up()
        await copy.freeze(freezing)
        await copy.activate()

    async def resolve(self, record: PartitionRecord) -> bool:
        """End the move that a record of the root group describes, and return whether the partition has moved.

        Raises:
            DwError: a group did not respond. Call this again later.
        """
        move, source = (record.id, record.plan), await self._replica(record.group)
        has_moved = False
        if await source.apply(steps.CancelExport(*move, thaw=False)):  # otherwise it can no longer be frozen
            target = await self._replica(record.target)
            has_moved = bool(await target.apply(steps.CancelImport(*move, record.root)))
            if has_moved:
                found = await target.request(wire.FindPartition(record.id), wire.PartitionFound)
                if found.record is None:
                    raise Unreachable(f"group {record.target} has lost partition {record.id}")
                activated = 0 if found.counts is None else found.record.changed
                await source.apply(steps.ReleasePartition(*move, found.record.totals, found.counts, activated))
            else:
                await source.apply(steps.CancelExport(*move, thaw=True))
        await self._perform(steps.PublishMove(*move, has_moved))
        await self._root.barrier()
        outcome = "has moved to" if has_moved else "stays in place, and was not moved to"
        _log.info("partition %d %s group %d", record.id, outcome, record.target)
        return has_moved

    async def cancel_leftovers(self, group: int, imports: Sequence[PartitionRecord]) -> None:
        """Cancel a group's imports whose moves have ended, because resolve() does not always reach the target group."""
        await self._root.refresh()
        for partition in imports:
            known = self._root.state.partitions.by_id.get(partition.id)
            if group != ROOT_GROUP and (known is None or known.plan != partition.attempt):
                await (await self._replica(group)).apply(
                    steps.CancelImport(partition.id, partition.attempt, partition.root)
                )


@attrs.frozen
class _Copy:
    """The copying of one partition."""

    source: _Replica
    target: _Replica
    partition: int
    attempt: int
    progress: MoveProgress

    async def _import(self, rows: Sequence[tuple[bytes, bytes | None]]) -> None:
        for first in range(0, len(rows), _ROWS_PER_COMMAND):
            batch = tuple(rows[first : first + _ROWS_PER_COMMAND])
            await self.target.apply(steps.ImportRows(self.partition, self.attempt, batch))
        self.progress.rows += len(rows)

    async def copy_rows(self) -> None:
        self.progress.stage, start = "copying", b""
        while rows := (await self.source.request(wire.ExportRows(self.partition, self.attempt, start), wire.Rows)).rows:
            await self._import(rows)
            start = rows[-1][0] + b"\0"

    async def _copy_changes(self, *, frozen: bool = False) -> int:
        page = await self.source.request(wire.ExportChanges(self.partition, self.attempt, frozen), wire.Rows)
        await self._import(page.rows)
        return page.remaining

    async def catch_up(self) -> None:
        self.progress.stage = "copying recent changes"
        deadline = trio.current_time() + _CATCH_UP_S_MAX
        while await self._copy_changes() > _SMALL_BACKLOG:
            if trio.current_time() > deadline:
                raise Overloaded("the partition changes faster than it can be copied; try again under less load")

    async def freeze(self, freezing: Callable[[float], None]) -> None:
        self.progress.stage = "recalling leases"
        await self.source.apply(steps.DrainPartition(self.partition, self.attempt))
        deadline = trio.current_time() + _DRAIN_S_MAX
        while trio.current_time() < deadline:
            if await self._copy_changes() > _SMALL_BACKLOG:
                continue
            freezing(trio.current_time())
            try:
                await self.source.apply(steps.FreezePartition(self.partition, self.attempt))
            except NamespaceRefusal as refusal:
                await self._explain(refusal)
                await trio.sleep(_DRAIN_POLL_S)
            else:
                return
        raise Overloaded("a mount has not returned its leases, or has lost its locks; see `dwd status`, and try again")

    async def _explain(self, refusal: NamespaceRefusal) -> None:
        """Raise the cause of a refused freeze, unless it is worth waiting for."""
        if refusal.number not in {errno.EBUSY, errno.EAGAIN}:
            found = await self.source.request(wire.FindPartition(self.partition), wire.PartitionFound)
            raise Refusal(found.obstacle) if found.obstacle else refusal

    async def activate(self) -> None:
        self.progress.stage = "switching"
        while await self._copy_changes(frozen=True):
            pass
        handover = await self.source.request(wire.FinishExport(self.partition, self.attempt), wire.Handover)
        await self._import(handover.rows)
        inherited = (handover.next_number, handover.sessions, self.target.node, handover.has_read_levels)
        await self.target.apply(steps.ActivatePartition(self.partition, self.attempt, *inherited, handover.inheritance))
