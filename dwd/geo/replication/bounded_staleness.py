"""Bounded staleness (`region_stale_reads_s`) for reads of realms whose primary is another region.

Each node periodically asks each primary where its outbox ends. Once the node's own state reaches that index, it has
everything that the primary had when the request was sent. Only this node's clock is involved, and the leader does not
have to relay anything. Reads themselves send no requests.
"""

import math
from collections import defaultdict
from contextlib import suppress
from typing import Final

import attrs
import trio

from dwd.geo.core.lag import Staleness
from dwd.metadata.metadata import Metadata
from dwd.model.errors import DwError, Unreachable
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import GeoLevel, RealmId, RegionAdminState, RegionId
from dwd.model.units import NS_PER_S
from dwd.ports import RegionCalls, SteadyClock
from dwd.statemachine.geo.realms import is_changed_here
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.records import RealmRecord, RegionRecord
from dwd.wire.region_messages import AskFeed, Feed

_ASKS_IN_BOUND: Final = 4  # polls per staleness limit, so that one or two may fail
_PERIOD_S_MAX: Final = 5.0
_ANSWER_S_MAX: Final = 5.0
_PAGES_MAX: Final = 4  # requests per poll to find the end of an outbox; then give up until the next poll
_FIRST_S_MAX: Final = 10.0  # reads wait this long for the first poll of a primary; later they fail immediately
_LOOK_S: Final = 0.05


@attrs.define(eq=False)
class _PrimaryPoll:
    """This node's polling state for one primary region."""

    begun: float = attrs.field(factory=trio.current_time)
    staleness: Staleness = attrs.field(factory=lambda: Staleness(-math.inf))
    end: LogIndex = attrs.field(default=LogIndex(0))  # lower bound for the end of its outbox
    is_asked: bool = False


@attrs.define(eq=False)
class BoundedStaleness:
    """The staleness check that each node applies to the reads of its mounts."""

    metadata: Metadata
    calls: RegionCalls
    clock: SteadyClock  # keeps running during suspend
    bound_s: float | None  # None: unlimited
    _homes: defaultdict[RegionId, _PrimaryPoll] = attrs.field(factory=lambda: defaultdict(_PrimaryPoll), init=False)

    def realm_of(self, number: InodeNumber) -> RealmId | None:
        """Return the inode's realm if the local copy may be too stale, otherwise None. Called for each query."""
        if self.bound_s is None:
            return None
        realm = region_rows.realm_of(self.metadata.state, number)
        return None if self._unheard(realm) is None else realm

    def lasts(self, seconds: float) -> bool:
        """Return whether every realm will still be within the limit after this time, even if nothing more arrives."""
        if self.bound_s is None:
            return True
        homes = map(self._home_of, region_rows.realms(self.metadata.state).values())
        return all(self._now() + seconds - self._complete_at(home) <= self.bound_s for home in homes if home)

    async def until_recent(self, realm: RealmId) -> None:
        """Wait until a realm may be read, at any read level. Raises Unreachable if it may be too stale."""
        if self.bound_s is None:
            return
        while (home := self._unheard(realm)) is not None:
            if trio.current_time() > self._homes[home.id].begun + _FIRST_S_MAX:
                raise Unreachable(
                    f"the local copy of primary region {home.name} may be older than region_stale_reads_s allows "
                    f"({self.bound_s:g} s); `dwd region ls` shows why, and `dwd region promote` makes this region "
                    "the primary"
                )
            await trio.sleep(_LOOK_S)
        await self.metadata.refresh()

    def _unheard(self, number: RealmId) -> RegionRecord | None:
        """Return the realm's primary region if the local copy may be too stale, otherwise None."""
        realm = region_rows.realms(self.metadata.state).get(number)
        home = None if realm is None else self._home_of(realm)
        if home is None or self.bound_s is None:
            return None
        return home if self._now() - self._complete_at(home) > self.bound_s else None

    def _home_of(self, realm: RealmRecord) -> RegionRecord | None:
        """Return the realm's primary region, or None if the staleness limit does not apply to the realm."""
        state = self.metadata.state
        if is_changed_here(state, realm) or realm.level is GeoLevel.STRONG or region_rows.is_witness(state):
            return None
        return region_rows.find_region(state, realm.home)

    def _complete_at(self, home: RegionRecord) -> float:
        """Return the latest time at which the local state is known to include all of the primary's changes."""
        staleness = self._homes[home.id].staleness
        if not home.torn:
            staleness.reached(home.applied)
        return staleness.since

    def _now(self) -> float:
        return self.clock.now_ns() / NS_PER_S

    async def run(self) -> None:
        """Poll the primary regions until cancelled. Returns immediately if there is no staleness limit."""
        async with trio.open_nursery() as nursery:
            while self.bound_s is not None:
                for home in map(self._home_of, region_rows.realms(self.metadata.state).values()):
                    if home and home.standing is RegionAdminState.ACTIVE and not self._homes[home.id].is_asked:
                        self._homes[home.id].is_asked = True
                        nursery.start_soon(self._ask, home, self._homes[home.id])
                await trio.sleep(min(self.bound_s / _ASKS_IN_BOUND, _PERIOD_S_MAX))

    async def _ask(self, home: RegionRecord, known: _PrimaryPoll) -> None:
        """Find the end of a primary's outbox, skipping ahead so that a backlog is not transferred twice."""
        with suppress(DwError):  # the replication client reports link errors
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
