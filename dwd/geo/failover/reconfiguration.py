"""Realm reconfiguration: the primary freezes a realm and waits until all regions agree on it (ADR 37).

Writers block while a realm is frozen, so agreement is first tried without freezing. An offline or lagging region
therefore blocks no writer. The whole procedure runs within one leader term. The next leader does not know why the realm
is frozen, and unfreezes it after a timeout.
"""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.consensus.leader_term import LeaderTerm, under
from dwd.geo.resync.merkle_diff import ask
from dwd.metadata.metadata import Metadata
from dwd.metadata.routing import LeaderView
from dwd.model.errors import DwError, Overloaded, RegionRefused
from dwd.model.region import RealmId, RegionAdminState, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo import comparison, reconfiguration, stable_cut
from dwd.statemachine.geo.comparison import ReplicationPosition
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.state import State
from dwd.wire.region_messages import AskLeaves, AskRegions, KnownRegions, Leaves

_log = logging.getLogger("dwd.geo")
_TRIED_S_MAX: Final = 12.0  # refuse
_CLOSED_S_MAX: Final = 12.0  # refuse; shorter than a change waits for a frozen realm
RECALLED_S_MAX: Final = 25.0  # refuse; an unresponsive mount times out sooner
_ANSWER_S_MAX: Final = 5.0
_AGAIN_S: Final = 0.1


@attrs.define(eq=False)
class RealmReconfigurer:
    """Coordinator of realm reconfiguration on the leader. `recall` is `Mounts.end_exclusiveness()`."""

    metadata: Metadata
    calls: RegionCalls
    group: LeaderView
    recall: Callable[[float], Awaitable[None]]
    _turn: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    @property
    def is_busy(self) -> bool:
        """Whether a task is inside `turn()`."""
        return self._turn.locked()

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Serialize realm updates. Each rewrites the whole record, so concurrent ones would undo each other."""
        group, term = self.group, self.group.term
        lead = LeaderTerm(term, lambda: group.leads and group.term == term)
        with under(lead) if group.leads else nullcontext():  # with older nodes, followers freeze realms too
            async with self._turn:
                yield

    @property
    def _state(self) -> State:
        return self.metadata.state

    async def while_agreed(self, realm: RealmRecord, say: Callable[[], Awaitable[None]]) -> None:
        """Freeze a local realm, call `say` once all regions agree on it, and unfreeze it.

        The caller must be inside `turn()`. Nothing has changed if one of these errors is raised.

        Raises:
            RegionRefused: a region is paused, or is the realm's primary.
            Overloaded: a region is unresponsive or lagging, or the realm is frozen for another reason.
        """
        if paused := [one.name for one in stable_cut.others(self._state) if one.standing is RegionAdminState.PAUSED]:
            raise RegionRefused(
                f"all regions must agree on this change, but {paused[0]} is paused: resume or remove it"
            )
        if realm.closed:
            raise Overloaded(
                "the realm is frozen by a change of primary region or by an interrupted command: try again when "
                "`dwd geo ls` shows it as open, in two minutes at most"
            )
        await self._until_agreed(realm.id, _TRIED_S_MAX)
        await self.recall(RECALLED_S_MAX)
        closing = replace(shown(self._still(realm)), closed=True)
        try:
            await self.metadata.perform(closing)
            await self._until_agreed(realm.id, _CLOSED_S_MAX)
            if not self._still(realm).closed:
                raise Overloaded("the realm was unfrozen in the meantime, and nothing was changed: try again")
            await say()
        finally:
            await self._open(realm)

    def _still(self, before: RealmRecord) -> RealmRecord:
        """Return the realm's current record. Raises Overloaded if its primary region has changed since."""
        now = region_rows.realms(self._state)[before.id]
        if (now.root, now.home, now.epoch) != (before.root, before.home, before.epoch):
            raise Overloaded(
                "the realm's primary region has changed in the meantime: see `dwd geo ls`, and try again there"
            )
        return now

    async def _open(self, realm: RealmRecord) -> None:
        """Unfreeze the realm, even if cancelled. On failure, it has a new primary or the next leader does it."""
        with trio.move_on_after(_ANSWER_S_MAX, shield=True), suppress(DwError):
            await self.metadata.perform(replace(shown(self._still(realm)), closed=False))

    async def _until_agreed(self, realm: RealmId, seconds: float) -> None:
        hindrance, agreement = "no region has replied", None
        with trio.move_on_after(seconds):
            while True:
                answers = await self._moments(with_words=agreement is not None and agreement.awaits_words)
                own = answers.pop(self._state.volume.region)
                if agreement is None and isinstance(own, ReplicationPosition):
                    agreement = reconfiguration.Agreement(realm, dict(own.position)[self._state.volume.region])
                if agreement is None or not isinstance(own, ReplicationPosition):
                    hindrance = f"this region: {own}"
                elif not (hindrance := self._hindrance(agreement, answers)):
                    return
                await trio.sleep(_AGAIN_S)
        _log.warning("the regions did not agree on realm %d: %s", realm, hindrance)
        raise Overloaded(
            f"all regions must agree on this change, but did not within {seconds:.0f} s ({hindrance}): nothing "
            "was changed. Try again when `dwd region ls` shows no region offline or lagging; remove any region "
            "that is lost"
        )

    def _hindrance(
        self, agreement: reconfiguration.Agreement, answers: dict[RegionId, ReplicationPosition | DwError]
    ) -> str:
        for one in stable_cut.others(self._state):
            answer = answers.get(one.id, Overloaded("it has just joined"))
            if isinstance(answer, DwError):
                return f"region {one.name}: {answer}"
            agreement.hear(self._state, one, answer)
        return agreement.hindrance(self._state)

    async def _moments(self, *, with_words: bool) -> dict[RegionId, ReplicationPosition | DwError]:
        """Return the replication position of each region, including this one, or the error that it gave."""
        answers: dict[RegionId, ReplicationPosition | DwError] = {}
        me = self._state.volume.region

        async def hear(region: RegionId) -> None:
            try:
                if region == me:
                    answers[me] = comparison.moment(self._state, me)
                else:
                    if with_words:
                        await ask(self.calls, region, AskRegions((), awaits_cut=True), KnownRegions, _ANSWER_S_MAX)
                    leaves = await ask(self.calls, region, AskLeaves((), ()), Leaves, _ANSWER_S_MAX)
                    answers[region] = leaves.look.moment
            except DwError as failure:
                answers[region] = failure

        async with trio.open_nursery() as nursery:
            for region in (me, *(one.id for one in stable_cut.others(self._state))):
                nursery.start_soon(hear, region)
        return answers
