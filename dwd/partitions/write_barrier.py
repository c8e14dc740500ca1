"""The write barrier, which gives snapshots and backups a state of all groups that is consistent in causal order.

Every group first recalls its write leases, so that no mount acknowledges a change by itself, and then pauses the
changes of mounts. None resumes before all have paused. A change that a group's paused state lacks has therefore
returned too late to precede a change in another group's paused state (invariant N16).

Each partition is served by exactly one of the paused states. A move may be copying rows, or may await PublishMove, as
after a crash; the controller of a volume that starts from these states resolves it.
"""

import errno
import logging
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Final, TypeVar

import attrs
import trio

from dwd.model.cluster_version import SPANNING_FEATURES, require
from dwd.model.errors import DwError, NamespaceRefusal, Overloaded, Unreachable
from dwd.model.ids import NodeId
from dwd.model.partition_ids import ROOT_GROUP
from dwd.partitions.ports import GroupLog, RunningGroups
from dwd.statemachine.namespace.snapshots import check_new
from dwd.statemachine.schema import partition_commands as steps
from dwd.statemachine.schema.protection_commands import CreateSnapshot
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.concurrency import map_concurrently
from dwd.system.runtime.waiting import Backoff, Wakeup
from dwd.wire.group_messages import Applied, Apply

_log = logging.getLogger("dwd.partitions")
_EXPIRY_S: Final = 8.0  # of a barrier that is not renewed; well below the timeout of mounts
_PAUSE_S_MAX: Final = 6.0
_DRAIN_S_MAX: Final = 75.0  # longer than a mount may take to return a lease
_ELECTION_S_MAX: Final = 6.0
_END_S_MAX: Final = 2.0  # a barrier that is not ended by then expires
_POLL_S: Final = (0.01, 0.25)
_ATTEMPTS: Final = 3

_T = TypeVar("_T")


@attrs.define(eq=False)
class WriteBarrier:
    """The coordinator of one barrier, on any node of a volume that has partitions."""

    _root: GroupLog
    _groups: RunningGroups
    id: int = attrs.field(default=0, init=False)
    nodes: dict[int, NodeId] = attrs.field(factory=dict, init=False)  # a serving replica of each group that takes part

    async def run(
        self, step: Callable[[int], Awaitable[_T]], commit: Callable[[], Awaitable[None]] | None = None
    ) -> dict[int, _T]:
        """Run `step` for every group, the root group included, while it is paused. Return the results by group.

        The steps run concurrently, and are run again if a pause has not lasted. A step that reads a replica must first
        refresh it. `commit` runs once the other groups' pauses are known to have lasted. It must log a command that
        the root group refuses with ESTALE unless it is still paused.

        Raises:
            DwError: a group is unavailable, the cluster version is below SPANNING_FEATURES, or a step failed.
        """
        await self._root.refresh()
        require(self._root.state.version, SPANNING_FEATURES, "snapshots of several groups")
        for _ in range(_ATTEMPTS):
            try:
                return await self._attempt(step, commit)
            except NamespaceRefusal as refusal:
                if refusal.number != errno.ESTALE:
                    raise
        raise Overloaded("the groups could not be paused together; see `dwd partition ls`, and try again")

    async def apply(self, group: int, operation: steps.PartitionOperation) -> int:
        """Log a command in a group that takes part, and return the value of its outcome."""
        return (await self._groups.request(group, self.nodes[group], Apply(operation), Applied)).value

    async def _attempt(
        self, step: Callable[[int], Awaitable[_T]], commit: Callable[[], Awaitable[None]] | None
    ) -> dict[int, _T]:
        async def pause(group: int) -> _T:
            await self.apply(group, steps.PauseForBarrier(self.id))
            result = await step(group)
            waiting.remove(group)
            return result

        self.nodes, resumed = {}, set[int]()
        await self._add_groups()  # first, so that an unavailable group disturbs no other
        await self._begin()
        try:
            await self._drain()
            waiting = set(self.nodes)
            with trio.move_on_after(_PAUSE_S_MAX):
                results = await map_concurrently(self.nodes, pause)
            if waiting:
                raise Unreachable(f"group {min(waiting)} did not pause in time; see `dwd partition ls`")
            ending = self.nodes.keys() - {ROOT_GROUP} if commit else self.nodes.keys()
            if not await self._holds_in(ending, steps.EndBarrier(self.id)):
                raise NamespaceRefusal(errno.ESTALE)
            resumed.update(ending)
            if commit:
                await commit()
            return results
        finally:
            with trio.move_on_after(_END_S_MAX, shield=True):
                await map_concurrently(self.nodes.keys() - resumed, self._try_to_end)

    async def _holds_in(self, groups: Collection[int], operation: steps.PartitionOperation) -> bool:
        return all((await map_concurrently(groups, partial(self.apply, operation=operation))).values())

    async def _try_to_end(self, group: int) -> None:
        try:
            await self.apply(group, steps.EndBarrier(self.id))
        except DwError as failure:
            _log.warning("the write barrier of group %d is left to expire: %s", group, failure)

    async def _add_groups(self) -> bool:
        """Find replicas of the groups that do not take part yet, and return whether there were any."""
        await self._root.refresh()
        added = await map_concurrently({ROOT_GROUP, *self._groups.running()} - self.nodes.keys(), self._pick)
        self.nodes |= added
        return bool(added)

    async def _pick(self, group: int) -> NodeId:
        deadline, backoff = trio.current_time() + _ELECTION_S_MAX, Backoff(*_POLL_S)
        while True:
            try:
                return await self._groups.pick(group)
            except Unreachable:
                if trio.current_time() > deadline:
                    raise
            await trio.sleep(backoff.next_s())

    async def _begin(self) -> None:
        deadline, backoff = trio.current_time() + _DRAIN_S_MAX, Backoff(*_POLL_S)
        while trio.current_time() < deadline:
            try:
                self.id = await self.apply(ROOT_GROUP, steps.BeginBarrier())
            except NamespaceRefusal as refusal:
                if refusal.number != errno.EBUSY:
                    raise
                await trio.sleep(backoff.next_s())
            else:
                return
        raise Overloaded("other snapshots or backups are being started; try again")

    async def _drain(self) -> None:
        deadline, backoff = trio.current_time() + _DRAIN_S_MAX, Backoff(*_POLL_S)
        while not await self._holds_in(self.nodes, steps.DrainForBarrier(self.id)) or await self._add_groups():
            if trio.current_time() > deadline:
                raise Overloaded("a mount has not returned its leases, or a partition is between groups; try again")
            await trio.sleep(backoff.next_s())


async def create_snapshot(root: GroupLog, groups: RunningGroups, wanted: CreateSnapshot) -> None:
    """Create a snapshot of all groups. `FeatureSync` deletes the parts of one that fails. Raises DwError."""
    check_new(root.state, wanted.name)
    barrier, inodes = WriteBarrier(root, groups), dict[int, int]()

    async def create_part(group: int) -> None:
        if group != ROOT_GROUP:
            inodes[group] = await barrier.apply(group, steps.SnapshotGroup(barrier.id, wanted.name))

    async def commit() -> None:
        fields = (wanted.name, wanted.series, wanted.lifetime_s, sum(inodes.values()))
        await barrier.apply(ROOT_GROUP, steps.SnapshotGroup(barrier.id, *fields))

    await barrier.run(create_part, commit)


@attrs.define(eq=False)
class BarrierExpiry:
    """A leader task of every group, which ends a barrier whose coordinator has failed."""

    _log: GroupLog
    changed: Wakeup = attrs.field(factory=Wakeup, init=False)  # to be set by each barrier command

    async def run(self) -> None:
        """Run until cancelled. A new leader ends any barrier at once, since a restored backup has one."""
        timeout_s = 0.0

        async def step() -> None:
            nonlocal timeout_s
            barrier = self._log.state.partitions.barrier
            if not barrier.stage:
                await self.changed.wait()
            elif not await self.changed.wait(timeout_s):
                await self._log.perform(steps.EndBarrier(barrier.id))
            timeout_s = _EXPIRY_S

        self.changed.clear()
        await run_loop("barrier-expiry", step, retry_on=DwError, retry_s=_POLL_S[1])
