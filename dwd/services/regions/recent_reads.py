"""Reads of what has its home elsewhere, where `region_stale_reads_s` bounds how old they may be.

Rules: each node asks each home now and then where its outbox ends. Once this node's own state is there, it lacks
nothing that the home had when the question was sent. So only this node's clock counts, and no leader has to pass
anything on. A read asks nobody.
"""

import math
from collections import defaultdict
from contextlib import suppress
from typing import Final

import attrs
import trio

from dwd.geo.lagging import Staleness
from dwd.model.errors import DwError, Unreachable
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import GeoLevel, RealmId, RegionId, RegionStanding
from dwd.model.units import NS_PER_S
from dwd.namespace import region_rows
from dwd.namespace.realms import is_changed_here
from dwd.namespace.records import RealmRecord, RegionRecord
from dwd.ports import RegionCalls, SteadyClock
from dwd.services.metadata.metadata import Metadata
from dwd.wire.region_messages import AskFeed, Feed

_ASKS_IN_BOUND: Final = 4  # so that one or two may come to nothing
_PERIOD_S_MAX: Final = 5.0
_ANSWER_S_MAX: Final = 5.0
_PAGES_MAX: Final = 4  # give up until the next time: questions that look for the end of one outbox
_FIRST_S_MAX: Final = 10.0  # wait: for a home that this node has only begun to ask; later a read is refused at once
_LOOK_S: Final = 0.05


@attrs.define(eq=False)
class _Home:
    """What this node knows of one."""

    begun: float = attrs.field(factory=trio.current_time)
    staleness: Staleness = attrs.field(factory=lambda: Staleness(-math.inf))
    end: LogIndex = attrs.field(default=LogIndex(0))  # its outbox reaches so far at least
    is_asked: bool = False


@attrs.define(eq=False)
class RecentReads:
    """On every node, for its mounts."""

    metadata: Metadata
    calls: RegionCalls
    clock: SteadyClock  # it counts while the machine sleeps
    bound_s: float | None  # None: there is none
    _homes: defaultdict[RegionId, _Home] = attrs.field(factory=lambda: defaultdict(_Home), init=False)

    def realm_of(self, number: InodeNumber) -> RealmId | None:
        """The realm of an inode, if that may be older here than the bound. Asked for each query."""
        if self.bound_s is None:
            return None
        realm = region_rows.realm_of(self.metadata.state, number)
        return None if self._unheard(realm) is None else realm

    async def until_recent(self, realm: RealmId) -> None:
        """Return when a realm may be read, at any read level. Raises Unreachable: it may be older than the bound."""
        if self.bound_s is None:
            return
        while (home := self._unheard(realm)) is not None:
            if trio.current_time() > self._homes[home.id].begun + _FIRST_S_MAX:
                raise Unreachable(
                    f"what is here of its home, region {home.name}, may be older than region_stale_reads_s allows "
                    f"({self.bound_s:g} s); `dwd region ls` says why, and `dwd region promote` makes this one the home"
                )
            await trio.sleep(_LOOK_S)
        await self.metadata.refresh()

    def _unheard(self, number: RealmId) -> RegionRecord | None:
        """The home of a realm, if its news are too old."""
        realm = region_rows.realms(self.metadata.state).get(number)
        home = None if realm is None else self._home_of(realm)
        if home is None or self.bound_s is None:
            return None
        return home if self._now() - self._complete_at(home) > self.bound_s else None

    def _home_of(self, realm: RealmRecord) -> RegionRecord | None:
        """None: the bound is not about that realm."""
        state = self.metadata.state
        if is_changed_here(state, realm) or realm.level is GeoLevel.STRONG or region_rows.is_witness(state):
            return None
        return region_rows.find_region(state, realm.home)

    def _complete_at(self, home: RegionRecord) -> float:
        """The state has all that it had then."""
        staleness = self._homes[home.id].staleness
        if not home.torn:
            staleness.reached(home.applied)
        return staleness.since

    def _now(self) -> float:
        return self.clock.now_ns() / NS_PER_S

    async def run(self) -> None:
        """Until cancelled, if there is a bound."""
        async with trio.open_nursery() as nursery:
            while self.bound_s is not None:
                for home in map(self._home_of, region_rows.realms(self.metadata.state).values()):
                    if home and home.standing is RegionStanding.ACTIVE and not self._homes[home.id].is_asked:
                        self._homes[home.id].is_asked = True
                        nursery.start_soon(self._ask, home, self._homes[home.id])
                await trio.sleep(min(self.bound_s / _ASKS_IN_BOUND, _PERIOD_S_MAX))

    async def _ask(self, home: RegionRecord, known: _Home) -> None:
        """What an answer says to be behind it is skipped: a backlog does not cross the link once more for this."""
        with suppress(DwError):  # whoever pulls from there says why
            for _ in range(_PAGES_MAX):
                asked = self._now()
                reply, _payload = await self.calls.ask(home.id, AskFeed(max(home.applied, known.end), 0), _ANSWER_S_MAX)
                if not isinstance(reply, Feed):
                    break
                known.end = LogIndex(reply.upto + reply.more)
                if not (reply.more or reply.torn):
                    known.staleness.told(reply.upto, asked)
                    break
        known.is_asked = False
