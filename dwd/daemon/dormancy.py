"""Dormancy, which keeps the cost of an idle storage node independent of the size of the cluster (ADR 70).

A node that does not vote, and that no mount or operator is using, stays connected only to the voters and watches only
its own bricks. It still serves those bricks, runs its groups and applies the log.
"""

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

import attrs
import msgspec
import trio

from dwd.cluster.voter_choice import VOTERS_MAX
from dwd.daemon.peering import Peering
from dwd.model.cluster_version import LARGE_CLUSTERS
from dwd.model.errors import Overloaded, Unreachable
from dwd.servers.admin.server import BoundAdminCommand, ShowProgress
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.reprobe import seek
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.files.mounts import Mounts
from dwd.storage.files.reaper import holding_nodes
from dwd.storage.files.space import SpaceTracker
from dwd.system.runtime.aligned_ticks import lengthen_ticks, until_next_tick
from dwd.system.runtime.background import run_loop, run_periodic
from dwd.wire.admin.registry import STATISTICS, STOP, VERSION
from dwd.wire.admin.reports import Report

_AWAKE_S: Final = 150.0  # after the last use; long enough to sweep what a failed write has left on other nodes
_REVIEW_S: Final = 10.0
_TICK_S: Final = 5.0  # the shortest period of housekeeping while dormant
_PACE_S: Final = 1.0
_WAKE_S_MAX: Final = 8.0  # longer than the timeout of a probe
_CATCH_UP_S_MAX: Final = 1.0
_POLL_S: Final = 0.05


@attrs.define(eq=False)
class Dormancy:
    """Whether this node is dormant, and on the leader, which nodes get the log at a slower pace."""

    _consensus: Consensus
    _state: State
    _peering: Peering
    _bricks: Bricks
    _space: SpaceTracker
    _mounts: Mounts
    _is_root: bool  # a group process is never dormant
    _used_at: float = attrs.field(default=-math.inf, init=False)
    _users: int = attrs.field(default=0, init=False)
    _is_outdated: bool = attrs.field(default=False, init=False)  # it has not probed the cluster since it was dormant
    _waking: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    @property
    def _is_storage_node(self) -> bool:
        votes = self._consensus.members.votes(self._consensus.node_id) or self._consensus.leads
        return self._is_root and not votes and self._peering.node_count > VOTERS_MAX

    def review(self) -> None:
        """Begin or end dormancy."""
        if self._users or self._mounts.all():
            self._used_at = trio.current_time()
        is_dormant = self._is_storage_node and trio.current_time() - self._used_at > _AWAKE_S
        self._is_outdated |= is_dormant
        self._peering.keep_links(self._consensus.members.voters if is_dormant else None)
        if is_dormant != self._bricks.is_presuming:
            lengthen_ticks(_TICK_S if is_dormant else 0.0)
            self._bricks.presume_remote(self._peering.presume_brick if is_dormant else None)

    async def run(self) -> None:
        """Review periodically and whenever the membership changes, until cancelled."""
        await run_loop("dormancy", self._review_and_wait)

    async def _review_and_wait(self) -> None:
        changed = self._consensus.changed
        self.review()
        if not self._is_storage_node:  # it may become the leader
            self._pace()
        with until_next_tick(_REVIEW_S):
            await changed.wait()

    def keep_awake(self) -> None:
        """Record a use of this node, without waiting."""
        self._used_at = trio.current_time()
        if self._bricks.is_presuming:
            self.review()

    async def wake(self) -> None:
        """Record a use of this node, and wait briefly until it knows the state of the cluster."""
        self._used_at = trio.current_time()
        if self._is_storage_node and self._consensus.leader:
            # Without a quorum, the node answers from its own state, as a voter does.
            with suppress(Unreachable, Overloaded), trio.move_on_after(_CATCH_UP_S_MAX):
                await self._consensus.reads.barrier()
        if self._is_outdated:
            async with self._waking:
                if self._is_outdated:
                    await self._probe_cluster()
                    self._is_outdated = False

    async def _probe_cluster(self) -> None:
        self.review()
        with trio.move_on_after(_WAKE_S_MAX):
            await seek(self._bricks, self._bricks.records())
            while not self._peering.are_links_tried:  # noqa: ASYNC110
                await trio.sleep(_POLL_S)
        await self._space.measure()

    @asynccontextmanager
    async def _awake(self) -> AsyncIterator[None]:
        self._users += 1
        try:
            await self.wake()
            yield
        finally:
            self._users -= 1

    def waking(self, command: BoundAdminCommand) -> BoundAdminCommand:
        """Make an admin command wake the node, unless it concerns only this process."""

        async def perform(arguments: msgspec.Raw, show: ShowProgress) -> Report:
            async with self._awake():
                return await command.perform(arguments, show)

        is_local = command.definition in (STATISTICS, STOP, VERSION)
        return command if is_local else BoundAdminCommand(command.definition, perform)

    async def pace_learners(self) -> None:
        """On the leader, keep the learners without mounts at the slower pace, until cancelled."""
        await run_periodic("learner-pace", _PACE_S, self._pace, at_once=True)

    def _pace(self) -> None:
        members = self._consensus.members
        may_pace = len(members.voters) + len(members.learners) > VOTERS_MAX and self._state.version >= LARGE_CLUSTERS
        self._consensus.pace(set(members.learners) - holding_nodes(self._state) if may_pace and self._is_root else ())
