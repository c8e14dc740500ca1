"""Answer a change when as many regions have it, durably, as the level of its realm says.

Rules: it has happened here by then, and is on its way: who gives up waiting takes nothing back. A region that is paused
or removed does not count; one that is away does, and is waited for in vain. Then whoever asked is told that it is not
known, and may ask again: it happens once. A witness counts for commands; bytes count where they are. Where a realm
fails over it is its voters that count, whatever became of them, and most of them must stand by this region. Where
lag is bounded, a change of any level waits while one that is older than the bound is in no other region.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final, TypeGuard

import attrs
import trio

from dwd.geo.counting import is_kept
from dwd.geo.leases import Lease
from dwd.model.errors import Unreachable
from dwd.model.ids import LogIndex
from dwd.model.region import GeoLevel, LagTarget, RealmId, RegionId, RegionStanding
from dwd.model.units import NS_PER_S
from dwd.namespace import keys, outbox, region_rows
from dwd.namespace.commands import Command, FileData
from dwd.namespace.outbox import OUTBOX
from dwd.namespace.outcomes import Done, Outcome, Refused
from dwd.namespace.passing import holds_up, names_bytes
from dwd.namespace.promising import has_given_way
from dwd.namespace.realms import is_changed_here, is_leased, is_promised, is_taken_here
from dwd.namespace.records import RealmRecord, RegionRecord
from dwd.namespace.region_commands import Acked, PutRegion
from dwd.namespace.state import State
from dwd.ports import SteadyClock
from dwd.services.regions.held_words import HeldWords
from dwd.services.timing.delays import DELAYS

WAIT_S_MAX: Final = 25.0  # less than a mount waits for an answer
_REPLACED: Final = "another region has become its home: what was done here may not count"
_NO_ROW: Final = LogIndex(0)
_LOOKED_AT_MAX: Final = 1000  # rows of the outbox, once: some ten milliseconds


@attrs.define(eq=False)
class Levels:
    """On every node, for its mounts."""

    state: State
    clock: SteadyClock
    target: LagTarget = attrs.field(factory=LagTarget)
    is_alone: Callable[[], bool] = lambda: True  # whether this node is its whole region
    words: HeldWords = attrs.field(init=False)
    _heard: trio.Event = attrs.field(factory=trio.Event, init=False)
    _with_bytes: LogIndex = attrs.field(default=LogIndex(0), init=False)  # the last that holds up others
    _followed: LogIndex = attrs.field(default=LogIndex(0), init=False)  # the last command that was looked at
    _missed: LogIndex = attrs.field(default=LogIndex(0), init=False)  # up to here some may not have been
    _changed: dict[RealmId, LogIndex] = attrs.field(factory=dict, init=False)  # by those that were
    _leases: dict[RealmId, Lease] = attrs.field(factory=dict, init=False)

    def __attrs_post_init__(self) -> None:
        self.words = HeldWords(self.is_alone, self._look)

    def applied(self, command: Command, outcome: Outcome) -> None:
        """A region may have said how far it is, or count no more."""
        if self.state.volume.region:
            self._follow(outcome)
        operation = command.operation
        if type(operation) is Acked or type(operation) is PutRegion:
            self._look()
        elif names_bytes(operation) and self._holds_up():
            self._with_bytes = self.state.index

    def _holds_up(self) -> bool:
        """Whether nothing behind the command in hand counts without its bytes."""
        row = outbox.find(self.state, self.state.index) if self.state.volume.region else None
        return row is not None and holds_up(row)

    def _follow(self, outcome: Outcome) -> None:
        """Nobody is told what is replayed at a start, or comes by a snapshot."""
        index = self.state.index
        if index != self._followed + 1:
            self._missed = LogIndex(index - 1)
            self._look_back()
        self._followed = index
        for inode in outcome.inodes if isinstance(outcome, Done) else ():
            self._changed[inode.realm] = index

    def last_of(self, realm: RealmRecord) -> LogIndex:
        """A row of our outbox behind which none changes a realm."""
        last = outbox.last(self.state)
        if last > self._followed:
            return last
        changed = max(self._missed, self._changed.get(realm.id, realm.changed), realm.changed)
        return max(outbox.last(self.state, changed), self.state.volume.outbox_after)  # its row may have been dropped

    def stood_by(self, realm: RealmId, region: RegionId, epoch: int, asked: int) -> None:
        """Another region has given its word, and was asked for it then."""
        self._leases.setdefault(realm, Lease()).given(region, epoch, asked)
        self._look()

    def _look(self) -> None:
        """Whoever waits looks again."""
        heard, self._heard = self._heard, trio.Event()
        heard.set()

    def is_far(self, outcome: Outcome) -> TypeGuard[Done]:
        """Whether what was done must be in other regions before it is answered."""
        if not self.state.volume.region or isinstance(outcome, Refused):
            return False
        return bool(self._realms(outcome)) or self._lags()

    def is_eventual(self, files: Iterable[FileData]) -> bool:
        """Whether the leader's disk is enough for these bytes: nothing here says that they will be refused, or wait."""
        if not self.state.volume.region:
            return False
        for file in files:
            inode = self.state.find_inode(file.number)
            realm = None if inode is None else region_rows.realms(self.state).get(inode.realm)
            if realm is None or realm.level is not GeoLevel.EVENTUAL:
                return False
            if is_leased(realm) or not is_taken_here(self.state, realm):
                return False
        return not self._lags()

    def _lags(self) -> bool:
        """Whether more would be lost with this region than its bound allows."""
        if not self.target.is_bound:
            return False
        copies = [one.acked for one in self._others() if one.standing is RegionStanding.ACTIVE and not one.witness]
        oldest = outbox.shipped(self.state, max(copies, default=self.state.index), 1, 1)
        return any(self.state.logged - row.time > self.target.seconds * NS_PER_S for _, row in oldest)

    async def _within_bound(self) -> None:
        with trio.move_on_after(WAIT_S_MAX), DELAYS.during("region", self._last()):
            while self._lags():
                await self._heard.wait()
            return
        raise Unreachable(f"it is done here, and other regions lag by more than {self.target.seconds:g} s")

    def _realms(self, outcome: Done) -> list[RealmRecord]:
        """Those of a change that want it in other regions: bytes of several files come together."""
        found = map(region_rows.realms(self.state).get, {inode.realm for inode in outcome.inodes})
        promised = (one for one in found if one is not None and is_promised(one))
        return [one for one in promised if is_changed_here(self.state, one) or not one.merges]

    async def reached(self, outcome: Done) -> None:
        """Return when enough regions have what was done here.

        Raises Unreachable: that is not known in time, or not any more.
        """
        realms = self._realms(outcome)
        if not realms:
            await self._within_bound()
            return
        index = max(inode.changed for inode in outcome.inodes)
        row = outbox.find(self.state, index)
        own = index if row is not None and names_bytes(row.operation) else _NO_ROW
        if not all(is_changed_here(self.state, one) for one in realms):  # it is asked again, or was heard just now
            raise Unreachable(_REPLACED)
        await self._kept(realms, outbox.last(self.state), own)

    async def kept(self, realm: RealmRecord, index: LogIndex) -> None:
        """Return when our outbox up to a row is in as many regions as a realm wants. Raises Unreachable, likewise."""
        await self._kept((realm,), index, _NO_ROW)

    async def _kept(self, realms: Collection[RealmRecord], index: LogIndex, own: LogIndex) -> None:
        """`own`: the row whose bytes are to be answered. Who votes for a later epoch may have passed them by."""
        if index > self._followed:
            self._look_back()
        with_bytes = max(own, min(index, self._with_bytes))
        with trio.move_on_after(WAIT_S_MAX), DELAYS.during("region", self._last()):
            while True:
                heard, now = self._heard, [self._still(one, own) for one in realms]
                if all(self.holds(one) and self._is_kept(one, index, with_bytes) for one in now if is_promised(one)):
                    return
                await heard.wait()
        raise Unreachable("it is done here, and not known to be in as many regions as `dwd geo level` says")

    def _still(self, before: RealmRecord, own: LogIndex) -> RealmRecord:
        """A realm as it is now. Raises Unreachable: no word of others can make a change of then count."""
        now = region_rows.realms(self.state)[before.id]
        if not now.merges and self._is_replaced(before, now):
            raise Unreachable(_REPLACED)
        if own and not now.merges and now.epoch != before.epoch:
            raise Unreachable("its home was chosen anew meanwhile: it is not known where these bytes are")
        return now

    def _is_replaced(self, before: RealmRecord, now: RealmRecord) -> bool:
        """Whether another region has taken our place: others say that they have our changes, and pass them over."""
        is_told = is_promised(now) and has_given_way(self.state, now)
        return is_told or (now.home, now.reached) != (before.home, before.reached)

    def _look_back(self) -> None:
        """Find the last that holds up others among the rows that nobody told of; of too many, any may.

        A region that has just taken over has none, and must not wait for bytes that the lost home would have to have.
        """
        start, end = keys.outbox(LogIndex(self._followed + 1)), keys.table(b"F")[1]
        for _ in range(_LOOKED_AT_MAX):
            row = self.state.store.last(start, end)
            if row is None:
                return
            end = row[0]
            if holds_up(OUTBOX.decode(row[1])):
                break
        self._with_bytes = LogIndex(keys.number_of(end))

    def _last(self) -> str:
        """The name of the one that has the least of what happened here."""
        active = [one for one in self._others() if one.standing is RegionStanding.ACTIVE]
        last = min(active, key=lambda one: one.acked, default=None)
        return "" if last is None else last.name

    def _others(self) -> list[RegionRecord]:
        return [one for one in region_rows.regions(self.state) if one.id != self.state.volume.region]

    def holds(self, realm: RealmRecord) -> bool:
        """Whether this region, its home, may acknowledge what is changed in a realm."""
        if not is_leased(realm):
            return True
        lease, voters = self._leases.get(realm.id), realm.voters or realm.former_voters
        others = [one for one in voters if one != self.state.volume.region]
        return lease is not None and lease.holds(realm.epoch, others, self.clock.now_ns())

    def _is_kept(self, realm: RealmRecord, index: LogIndex, with_bytes: LogIndex) -> bool:
        others = self._others()
        is_strong = realm.level is GeoLevel.STRONG
        if is_leased(realm):
            voters = [one for one in others if one.id in (realm.voters or realm.former_voters)]
            if not self._have(voters, index, with_bytes, strong=False):
                return False
            if not is_strong:
                return True
        active = [one for one in others if one.standing is RegionStanding.ACTIVE]
        return self._have(active, index, with_bytes, strong=is_strong)

    def _have(self, others: Collection[RegionRecord], index: LogIndex, with_bytes: LogIndex, *, strong: bool) -> bool:
        """Whether enough of these have a change."""
        data, witnesses = ([self.words.reach(one) for one in others if one.witness is kind] for kind in (False, True))
        return is_kept(index, with_bytes, data, witnesses, strong=strong)
