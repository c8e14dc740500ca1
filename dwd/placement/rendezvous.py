"""Shard placement by weighted rendezvous hashing across failure domains.

Each domain draws a score from a hash of (segment, lowest brick id), scaled by its share. The bricks of the winning
domains then draw among themselves. Shares follow the weights, and adding or removing a brick affects only the segments
that it wins or loses.

No domain gets a second shard until every domain with an unused brick has one, and so on, so that a single failure loses
as few shards as the topology allows. The cost of a choice is linear in the number of domains, not bricks.
"""

import heapq
import math
import struct
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, TypeAlias

import attrs
import xxhash

from dwd.model.errors import BadConfig, NoSpace
from dwd.model.ids import BrickId, SegmentId
from dwd.model.limits import SHARDS_MAX
from dwd.model.protection import Protection
from dwd.placement.shares import fair_shares

_KEY: Final = struct.Struct("<QQ")
_HASH_BITS: Final = 52  # so that every value plus a half is exact in a float, and below one
_HASH_SHIFT: Final = 64 - _HASH_BITS
_HASH_SPAN: Final = 2**_HASH_BITS
_AMONG_DOMAINS: Final = 0  # hash seeds: the draw within a domain must be independent of the draw among domains
_WITHIN_DOMAIN: Final = 1
_CERTAIN: Final = 1 - 1e-9  # a probability above this is treated as one


@attrs.frozen
class Candidate:
    """A brick that could take a shard."""

    brick: BrickId
    weight: float  # relative share of the data; 0 receives nothing
    domain: str  # bricks in the same failure domain fail together


_Runner: TypeAlias = tuple[BrickId, float]  # the id to hash, and the rate that scales the draw
_Draw: TypeAlias = tuple[float, int, BrickId]  # waiting time, raw draw as a tie-breaker, id


@attrs.frozen
class _Race:
    """The participants in a placement of a given width. A domain is identified by its lowest brick id."""

    first: Sequence[BrickId]  # domains that take `full` shards, or one per brick if they have fewer
    runners: Sequence[_Runner]  # domains that may win one more
    slots: int  # number of extra shards available to the runners
    full: int


class ShardPlacer:
    """Reusable shard placer for a fixed set of bricks. Create a new one when the set changes."""

    def __init__(self, candidates: Iterable[Candidate]) -> None:
        self._domains = _by_domain(candidate for candidate in candidates if candidate.weight > 0)
        self._weights = {head: sum(brick.weight for brick in inside) for head, inside in self._domains.items()}
        self._races: dict[int, _Race] = {}  # by width: at most SHARDS_MAX
        self._heats: dict[tuple[BrickId, int], Sequence[_Runner]] = {}  # by domain and shard count; likewise bounded

    @property
    def bricks(self) -> int:
        """The number of eligible bricks."""
        return sum(map(len, self._domains.values()))

    @property
    def domains(self) -> int:
        """The number of failure domains with eligible bricks."""
        return len(self._domains)

    def fitting(self, wanted: Protection) -> Protection:
        """Return `wanted`, or else the strongest protection that fits with at most m shards per domain.

        Raises:
            BadConfig: there are no bricks.
        """
        if not self._domains:
            raise BadConfig(f"protection {wanted.name} needs {wanted.least_bricks} bricks, but there are none")
        m = min(wanted.m, self.bricks - 1)
        return Protection(min(wanted.k, self._width_max(self.limit(m)) - m), m)

    def place(self, segment: SegmentId, protection: Protection) -> list[BrickId]:
        """Choose bricks for all shards of a segment, so that losing one domain loses at most m shards.

        The rule does not apply when there is only one domain, because its failure loses everything anyway.

        Raises:
            NoSpace: the protection does not fit on these bricks. `fitting()` returns one that does.
        """
        if not self.holds(protection):
            raise NoSpace(_too_narrow(protection.width, self.limit(protection.m), self.bricks, self.domains))
        return self.choose(segment, protection.width)

    def limit(self, m: int) -> int:
        """Return the maximum number of a segment's shards per domain, such that losing the domain leaves k.

        There is no limit if m is 0 or there is only one domain, because no placement would survive the loss.
        """
        return SHARDS_MAX if m == 0 or self.domains == 1 else m

    def holds(self, protection: Protection) -> bool:
        """Return whether a segment fits at full width within the per-domain limit."""
        return self._width_max(self.limit(protection.m)) >= protection.width

    def spread(self, width: int) -> int:
        """Return the most shards in any one domain when a segment is spread as evenly as the bricks allow."""
        most = 1
        while self._width_max(most) < min(width, self.bricks):
            most += 1
        return most

    def choose(self, segment: SegmentId, width: int) -> list[BrickId]:
        """Choose `width` bricks for a segment, in shard order, or all bricks if there are fewer."""
        width = min(width, self.bricks)
        if width <= 0:
            return []
        race = self._race(width)
        winners = [head for _, _, head in _finish(segment, race.runners, race.slots, _AMONG_DOMAINS)]
        if race.full == 0 and len(self._domains) == self.bricks:
            return winners
        return self._within(segment, race, winners)

    def shares(self, width: int) -> dict[BrickId, float]:
        """Return the fraction of the segments of this width that each brick gets a shard of."""
        most, domains = self.spread(width), self._domains.values()
        if width >= self.bricks:
            return {candidate.brick: 1.0 for inside in domains for candidate in inside}
        limits = ([float(min(len(inside), limit)) for inside in domains] for limit in (most - 1, most))
        shares: dict[BrickId, float] = {}
        for inside, count in zip(domains, fair_shares(list(self._weights.values()), width, *limits), strict=True):
            parts = fair_shares([c.weight for c in inside], count, [0.0] * len(inside), [1.0] * len(inside))
            shares.update(zip((candidate.brick for candidate in inside), parts, strict=True))
        return shares

    def _within(self, segment: SegmentId, race: _Race, winners: Sequence[BrickId]) -> list[BrickId]:
        """Choose bricks within each domain. Every domain's first brick precedes any domain's second."""
        more = set(winners)
        ranked: list[tuple[int, int, BrickId]] = []
        equal = [(head, 1.0) for head in race.first if head not in more]
        rest = [head for _, _, head in _finish(segment, equal, len(equal), _AMONG_DOMAINS)]
        for position, head in enumerate([*winners, *rest]):
            count = min(race.full, len(self._domains[head])) + (head in more)
            heat = _finish(segment, self._heat(head, count), count, _WITHIN_DOMAIN)
            ranked += [(rank, position, brick) for rank, (_, _, brick) in enumerate(heat)]
        return [brick for _, _, brick in sorted(ranked)]

    def _race(self, width: int) -> _Race:
        race = self._races.get(width)
        if race is None:
            race = self._races[width] = self._set_up(width)
        return race

    def _set_up(self, width: int) -> _Race:
        sizes = {head: len(inside) for head, inside in self._domains.items()}
        full = self.spread(width) - 1
        slots = width - sum(min(size, full) for size in sizes.values())
        heads, wanted = list(sizes), [self._weights[head] for head in sizes]
        least = [float(min(size, full)) for size in sizes.values()]
        most = [float(min(size, full + 1)) for size in sizes.values()]
        shares = fair_shares(wanted, width, least, most)
        chances = {
            head: share - low
            for head, share, low, high in zip(heads, shares, least, most, strict=True)
            if high > low and share > low
        }
        # A domain at its minimum share has zero probability, but there must be enough runners to fill the slots.
        spare = [head for head, high, low in zip(heads, most, least, strict=True) if high > low and head not in chances]
        chances |= dict.fromkeys(spare if len(chances) < slots else [], 1 - _CERTAIN)
        return _Race(heads if full else [], _rates(chances, slots), slots, full)

    def _heat(self, head: BrickId, count: int) -> Sequence[_Runner]:
        heat = self._heats.get((head, count))
        if heat is None:
            inside = self._domains[head]
            shares = fair_shares([c.weight for c in inside], count, [0.0] * len(inside), [1.0] * len(inside))
            chances = {candidate.brick: share for candidate, share in zip(inside, shares, strict=True)}
            heat = self._heats[head, count] = _rates(chances, count)
        return heat

    def _width_max(self, limit: int) -> int:
        """Return the widest segment that fits with at most `limit` shards per domain."""
        return sum(min(limit, len(inside)) for inside in self._domains.values())


def _too_narrow(width: int, limit: int, bricks: int, domains: int) -> str:
    rule = "" if limit >= width else f", at most {limit} per failure domain,"
    return (
        f"{width} shards{rule} do not fit on {bricks} bricks in {domains} domains; add bricks or choose another "
        "protection"
    )


def _by_domain(candidates: Iterable[Candidate]) -> Mapping[BrickId, Sequence[Candidate]]:
    """Group candidates by domain, keyed by lowest brick id, so that a one-brick domain draws like its brick."""
    found: dict[str, list[Candidate]] = {}
    for candidate in sorted(candidates, key=lambda candidate: candidate.brick):
        found.setdefault(candidate.domain, []).append(candidate)
    return {inside[0].brick: inside for inside in found.values()}


def _rates(chances: Mapping[BrickId, float], slots: int) -> Sequence[_Runner]:
    """Return race rates such that each runner finishes in the first `slots` with about its given probability.

    The winner of an exponential race is drawn in proportion to the rates, but later places go to slow runners too
    often. This curve is linear for one place and approaches that of independent draws for many. It keeps the
    probabilities within 2% (measured by the tests), whereas plain weights are off by 10%.
    """
    curve = (slots - 1) / slots if slots else 0.0
    return [
        (runner, math.inf if chance > _CERTAIN else -math.log1p(-curve * chance) / curve if curve else chance)
        for runner, chance in chances.items()
    ]


def _finish(segment: SegmentId, runners: Sequence[_Runner], slots: int, seed: int) -> list[_Draw]:
    """Return the first `slots` finishers in order. With equal rates, the hash alone decides the order."""
    digest, pack, log = xxhash.xxh3_64_intdigest, _KEY.pack, math.log
    draws = []
    for runner, rate in runners:
        draw = digest(pack(segment, runner), seed) >> _HASH_SHIFT
        draws.append((-log((draw + 0.5) / _HASH_SPAN) / rate, -draw, runner))
    return heapq.nsmallest(slots, draws) if slots < len(draws) // 4 else sorted(draws)[:slots]
