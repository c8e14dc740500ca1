"""The home closes a realm, and has all regions agree on it, for as long as it says something of its shape (ADR 37).

Rules: users wait while it is closed, so it is tried first while they do not: who is away or far behind stops nobody.
All of it counts under one lead. The next leader does not know why the realm is closed, and opens it after a while.
"""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.model.errors import DwError, Overloaded, RegionRefused
from dwd.model.region import RealmId, RegionId, RegionStanding
from dwd.namespace import comparing, cuts, region_rows, reshaping
from dwd.namespace.comparing import Moment
from dwd.namespace.realms import shown
from dwd.namespace.records import RealmRecord
from dwd.namespace.state import State
from dwd.ports import RegionCalls
from dwd.services.consensus.lead import Lead, under
from dwd.services.metadata.metadata import Metadata
from dwd.services.metadata.routing import LeaderView
from dwd.services.regions.region_descending import ask
from dwd.wire.region_messages import AskLeaves, AskRegions, KnownRegions, Leaves

_log = logging.getLogger("dwd")
_TRIED_S_MAX: Final = 12.0  # refuse
_CLOSED_S_MAX: Final = 12.0  # refuse; less than a change waits for a realm to be opened
RECALLED_S_MAX: Final = 25.0  # refuse; a mount that does not answer is given up sooner
_ANSWER_S_MAX: Final = 5.0
_AGAIN_S: Final = 0.1


@attrs.define(eq=False)
class Agreeing:
    """On the node that leads. `recall`: as Mounts.end_exclusiveness()."""

    metadata: Metadata
    calls: RegionCalls
    group: LeaderView
    recall: Callable[[float], Awaitable[None]]
    _turn: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    @property
    def is_busy(self) -> bool:
        """Whether somebody has the turn."""
        return self._turn.locked()

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """To say something of a realm: each such command repeats all of it, and would undo another on its way."""
        group, term = self.group, self.group.term
        lead = Lead(term, lambda: group.leads and group.term == term)
        with under(lead) if group.leads else nullcontext():  # beside older nodes a follower closes, too
            async with self._turn:
                yield

    @property
    def _state(self) -> State:
        return self.metadata.state

    async def while_agreed(self, realm: RealmRecord, say: Callable[[], Awaitable[None]]) -> None:
        """In its turn(): call `say` when all agree on a realm of ours; it is closed then, and open afterwards.

        Raises, with nothing changed:
            RegionRefused: a region is paused, or is its home.
            Overloaded: one does not answer or keep up, or the realm is closed for something else.
        """
        if paused := [one.name for one in cuts.others(self._state) if one.standing is RegionStanding.PAUSED]:
            raise RegionRefused(f"all regions have to agree on that, and {paused[0]} is paused: resume or remove it")
        if realm.closed:
            raise Overloaded(
                "it is closed, for a region that takes it over, or by a command that was broken off: ask again when "
                "`dwd geo ls` says that it is open, in two minutes at most"
            )
        await self._until_agreed(realm.id, _TRIED_S_MAX)
        await self.recall(RECALLED_S_MAX)
        closing = replace(shown(self._still(realm)), closed=True)
        try:
            await self.metadata.perform(closing)
            await self._until_agreed(realm.id, _CLOSED_S_MAX)
            if not self._still(realm).closed:
                raise Overloaded("it was opened meanwhile, and nothing has changed: ask again")
            await say()
        finally:
            await self._open(realm)

    def _still(self, before: RealmRecord) -> RealmRecord:
        """As it is now. Raises Overloaded: another region has taken it over, or had."""
        now = region_rows.realms(self._state)[before.id]
        if (now.root, now.home, now.epoch) != (before.root, before.home, before.epoch):
            raise Overloaded("it has got another home meanwhile: see `dwd geo ls`, and ask again there")
        return now

    async def _open(self, realm: RealmRecord) -> None:
        """Also when the command is interrupted. If it fails, the realm is another's, or the next leader opens it."""
        with trio.move_on_after(_ANSWER_S_MAX, shield=True), suppress(DwError):
            await self.metadata.perform(replace(shown(self._still(realm)), closed=False))

    async def _until_agreed(self, realm: RealmId, seconds: float) -> None:
        hindrance, agreement = "no region has answered", None
        with trio.move_on_after(seconds):
            while True:
                answers = await self._moments(with_words=agreement is not None and agreement.awaits_words)
                own = answers.pop(self._state.volume.region)
                if agreement is None and isinstance(own, Moment):
                    agreement = reshaping.Agreement(realm, dict(own.position)[self._state.volume.region])
                if agreement is None or not isinstance(own, Moment):
                    hindrance = f"here {own}"
                elif not (hindrance := self._hindrance(agreement, answers)):
                    return
                await trio.sleep(_AGAIN_S)
        _log.warning("the regions have not agreed on realm %d: %s", realm, hindrance)
        raise Overloaded(
            f"all regions have to agree on that, and have not within {seconds:.0f} s ({hindrance}): nothing has "
            "changed. Ask again when `dwd region ls` shows none that is away or behind; remove one that is lost"
        )

    def _hindrance(self, agreement: reshaping.Agreement, answers: dict[RegionId, Moment | DwError]) -> str:
        for one in cuts.others(self._state):
            answer = answers.get(one.id, Overloaded("it has just joined"))
            if isinstance(answer, DwError):
                return f"region {one.name}: {answer}"
            agreement.hear(self._state, one, answer)
        return agreement.hindrance(self._state)

    async def _moments(self, *, with_words: bool) -> dict[RegionId, Moment | DwError]:
        """Where each region stands, this one too, or why it does not say."""
        answers: dict[RegionId, Moment | DwError] = {}
        me = self._state.volume.region

        async def hear(region: RegionId) -> None:
            try:
                if region == me:
                    answers[me] = comparing.moment(self._state, me)
                else:
                    if with_words:
                        await ask(self.calls, region, AskRegions((), awaits_cut=True), KnownRegions, _ANSWER_S_MAX)
                    leaves = await ask(self.calls, region, AskLeaves((), ()), Leaves, _ANSWER_S_MAX)
                    answers[region] = leaves.look.moment
            except DwError as failure:
                answers[region] = failure

        async with trio.open_nursery() as nursery:
            for region in (me, *(one.id for one in cuts.others(self._state))):
                nursery.start_soon(hear, region)
        return answers
