"""Reads at level Strong: none misses what was acknowledged, and none shows what a later one could miss (ADR 25).

Rules: before a read, whoever takes the realm's changes is asked. It answers when all regions that count have all that
it had of it, and those with data have said since that it is the home. If more than that is in the state when the read
has been made, it is asked once more before the answer is given. Reads that wait share the next question.
"""

from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from itertools import count
from typing import Final

import attrs
import trio

from dwd.model.errors import BadRequest, DwError, Overloaded, ProtocolMismatch, Unreachable
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import GeoLevel, RealmId, RealmMode, RegionId, RegionStanding
from dwd.namespace import outbox, region_rows
from dwd.namespace.realms import is_changed_here
from dwd.namespace.records import RealmRecord
from dwd.ports import RegionCalls
from dwd.services.metadata.metadata import Metadata
from dwd.services.regions.region_levels import WAIT_S_MAX, Levels
from dwd.services.timing.delays import DELAYS
from dwd.wire.region_messages import ConfirmRead, ReadConfirmed

_AGAIN_S: Final = 0.2  # after a region has not answered, or knew another home


@attrs.frozen
class _Confirmed:
    """What all regions that count have of a realm."""

    question: ConfirmRead
    upto: Mapping[RegionId, LogIndex]  # of the outbox of each that takes its changes


@attrs.define(eq=False)
class _Rounds:
    """The questions about one realm: one is under way at a time."""

    turn: trio.Lock = attrs.field(factory=trio.Lock)
    begun: int = 0  # the moment at which the last one began that was answered
    confirmed: _Confirmed | None = None
    problem: str = ""  # why the last was not


class StrongReads:
    """On every node, for its mounts and for other regions."""

    def __init__(self, metadata: Metadata, calls: RegionCalls, levels: Levels) -> None:
        self._metadata = metadata
        self._calls = calls
        self._levels = levels
        self._rounds: defaultdict[RealmId, _Rounds] = defaultdict(_Rounds)
        self._moments = count(1)

    @property
    def _realms(self) -> Mapping[RealmId, RealmRecord]:
        return region_rows.realms(self._metadata.state)

    def realm_of(self, number: InodeNumber) -> RealmId | None:
        """The realm of an inode, if that is of level Strong. Asked for each query."""
        state = self._metadata.state
        if not state.volume.region or all(one.level is not GeoLevel.STRONG for one in self._realms.values()):
            return None
        realm = self._realms.get(region_rows.realm_of(state, number))
        return realm.id if realm is not None and self._is_strong(realm.id) else None

    def _is_strong(self, realm: RealmId) -> bool:
        return self._realms[realm].level is GeoLevel.STRONG and not region_rows.is_witness(self._metadata.state)

    @asynccontextmanager
    async def reading(self, realm: RealmId) -> AsyncIterator[None]:
        """What is read from the state within this may be told after it. Raises Unreachable: that is not known."""
        deadline = trio.current_time() + WAIT_S_MAX
        before = await self._confirmed(realm, deadline)
        yield
        if before is None or self._is_all(before):
            return
        after = await self._confirmed(realm, deadline)
        if after is not None and after.question != before.question:
            raise Unreachable("another region has become its home while it was read: read it again")

    def _is_all(self, confirmed: _Confirmed) -> bool:
        """Whether the state has no more of the realm than that."""
        realm = self._realms[confirmed.question.realm]
        is_within = all(self._position(one) <= confirmed.upto.get(one, -1) for one in self._writers(realm))
        return is_within and self._stands(confirmed)

    def _stands(self, confirmed: _Confirmed | None) -> bool:
        """Whether the state is still a moment of the home that has answered."""
        if confirmed is None:
            return False
        realm = self._realms[confirmed.question.realm]
        return _question(realm) == confirmed.question and not self._is_mixture(realm)

    def _position(self, region: RegionId) -> LogIndex:
        state = self._metadata.state
        record = region_rows.find_region(state, region)
        return outbox.last(state) if record is None or region == state.volume.region else record.applied

    def _is_mixture(self, realm: RealmRecord) -> bool:
        return realm.stray is not None or region_rows.is_copied(self._metadata.state, realm)

    def _writers(self, realm: RealmRecord) -> list[RegionId]:
        """The regions that take its changes."""
        return [realm.home] if realm.mode is RealmMode.HOME else self._with_data()

    def _with_data(self) -> list[RegionId]:
        """The regions that count, but for witnesses: those become no home, and may never have heard of a realm."""
        every = region_rows.regions(self._metadata.state)
        return [one.id for one in every if one.standing is RegionStanding.ACTIVE and not one.witness]

    async def _confirmed(self, realm: RealmId, deadline: float) -> _Confirmed | None:
        """By a question that begins after now; None: its level was lowered meanwhile. Raises Unreachable."""
        rounds, came = self._rounds[realm], next(self._moments)
        with trio.move_on_at(deadline), DELAYS.during("region", self._name(self._realms[realm].home)):
            async with rounds.turn:
                while rounds.begun < came or not self._stands(rounds.confirmed):
                    if not self._is_strong(realm):
                        return None
                    await self._try(realm, rounds)
                return rounds.confirmed
        raise Unreachable(
            f"at level strong a read needs every region ({rounds.problem or 'one does not answer'}); `dwd region ls` "
            "at the home says which is away, and `dwd region pause` there lets the others go on"
        )

    async def _try(self, realm: RealmId, rounds: _Rounds) -> None:
        begun = next(self._moments)
        try:
            rounds.confirmed = await self._round(self._realms[realm])
        except ProtocolMismatch as mismatch:  # it does not pass while a read waits
            raise Unreachable(
                f"at level strong a read needs every region, and one is too old ({mismatch}); until then a lower "
                "`dwd geo level` lets reads go on"
            ) from mismatch
        except DwError as failure:
            rounds.problem = str(failure)
            await trio.sleep(_AGAIN_S)
        else:
            rounds.begun, rounds.problem = begun, ""

    async def _round(self, realm: RealmRecord) -> _Confirmed:
        """Afterwards this node's state has all that was confirmed. Raises DwError."""
        question, me = _question(realm), self._metadata.state.volume.region

        async def ask(region: RegionId) -> ReadConfirmed:
            return await (self.confirm(me, question) if region == me else self._ask(question, region))

        upto = await _of_each(self._writers(realm), ask)
        await self._metadata.refresh()
        if self._is_mixture(self._agreed(question)):
            raise Overloaded("a whole sync of it is under way here")
        return _Confirmed(question, upto)

    async def _ask(self, question: ConfirmRead, region: RegionId) -> ReadConfirmed:
        reply, _ = await self._calls.ask(region, question, WAIT_S_MAX)
        if not isinstance(reply, ReadConfirmed):
            raise BadRequest(f"region {region} answers {type(reply).__name__}")
        return reply

    async def confirm(self, sender: RegionId, question: ConfirmRead) -> ReadConfirmed:
        """Somebody reads: a region that takes no changes of the realm only agrees on its home.

        Raises Overloaded: another home is known here; Unreachable: a region that counts is away.
        """
        await self._metadata.refresh()
        realm, state = self._agreed(question), self._metadata.state
        if not is_changed_here(state, realm):
            return ReadConfirmed(LogIndex(0))
        upto, last = LogIndex(state.volume.changed), self._levels.last_of(realm)
        if realm.mode is RealmMode.HOME:  # any other may have taken our place; who asks has said that it has not
            await _of_each(set(self._with_data()) - {sender, realm.home}, partial(self._ask, question))
        await self._levels.kept(realm, last)
        return ReadConfirmed(upto)

    def _agreed(self, question: ConfirmRead) -> RealmRecord:
        """The realm that is asked about. Raises Overloaded: one of the two has yet to hear of its latest home."""
        realm = self._realms.get(question.realm)
        if realm is None or _question(realm) != question:
            raise Overloaded("the regions do not agree yet on which of them is its home")
        return realm

    def _name(self, region: RegionId) -> str:
        record = region_rows.find_region(self._metadata.state, region)
        return str(region) if record is None else record.name


def _question(realm: RealmRecord) -> ConfirmRead:
    return ConfirmRead(realm.id, realm.epoch, realm.home)


async def _of_each(
    regions: Iterable[RegionId], ask: Callable[[RegionId], Awaitable[ReadConfirmed]]
) -> dict[RegionId, LogIndex]:
    """Ask all at once. Raises DwError: the first failure."""
    answers: dict[RegionId, LogIndex] = {}
    failures: list[DwError] = []

    async def one(region: RegionId) -> None:
        try:
            answers[region] = (await ask(region)).upto
        except DwError as failure:
            failures.append(failure)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for region in regions:
            nursery.start_soon(one, region)
    if failures:
        raise failures[0]
    return answers
