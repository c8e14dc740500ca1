"""How it goes with another region: what the node that leads knows beside the state, and forgets with the lead."""

from collections.abc import Collection

import attrs

from dwd.geo.lagging import Arrivals, Load, Staleness
from dwd.geo.pulling import Pull, bytes_of
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import LagTarget, RealmId, RegionId
from dwd.namespace.comparing import Verdict
from dwd.wire.region_messages import Feed


@attrs.frozen
class Unlogged:
    """What a region gave has come, and our log refuses it, or its bytes cannot be had or kept."""

    after: LogIndex  # it is over when our cursor is another
    since: float
    why: str


@attrs.frozen
class Compared:
    """A comparison with a region that came to its end."""

    when: float  # trio's
    verdict: Verdict
    paths: tuple[str, ...]  # of some of what differs, as people may see them
    unmended: str = ""  # why ours could not be copied aside, so that no whole sync was asked for


@attrs.frozen
class Unlike:
    """A region takes itself for the home of realms, and we do not; or the other way round."""

    realms: frozenset[RealmId]
    since: float
    is_synced: bool = False  # a whole sync was asked for


@attrs.define
class Progress:
    """How it goes with one region, for those who ask. Times are trio's."""

    staleness: Staleness
    arrivals: Arrivals = attrs.field(factory=lambda: Arrivals(LagTarget().seconds))
    problem: str = ""  # why nothing comes
    unlogged: Unlogged | None = None  # the last
    whole: bool = False  # a whole sync is to come, though the state does not say so
    awaited: Collection[RegionId] = ()  # its next change waits for changes of these
    compared: Compared | None = None  # the last time
    unlike: Unlike | None = None  # as the last attempt found
    is_to_compare: bool = False  # it was away since, or synced
    is_just_synced: bool = False  # no comparison was begun since: the next does not wait for a rest to end
    descents: int = 0  # of whole syncs that were begun since one has ended
    rest_s: float = 0.0  # behind the last of them
    uncompared: str = ""  # why the last attempt came to nothing
    pull: Pull | None = None  # the last
    load: Load | None = None  # of the last whole sync that was weighed, until one has ended
    lost_there: dict[InodeNumber, LogIndex] = attrs.field(factory=dict)  # as hold_up_word() wants it
    _more: tuple[int, int] = (0, 0)  # commands and bytes behind its last answer

    @property
    def lacking(self) -> tuple[int, int]:
        """Commands and bytes that it has and we lack, as it said last."""
        sizes = [] if self.pull is None else list(map(bytes_of, self.pull.unlogged))
        return len(sizes) + self._more[0], sum(sizes) + self._more[1] if self.load is None else self.load.left

    def told(self, feed: Feed, now: float) -> None:
        """It has answered."""
        if not (self.problem or self._more[0] or self.pull is None or any(self.pull.unlogged)):
            self.staleness.since = now  # our question has waited there for this
        self.problem, self._more = "", (feed.more, feed.more_bytes)
        if not (feed.more or feed.torn):
            self.staleness.told(feed.upto, now)
