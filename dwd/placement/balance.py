"""Planning of shard moves that rebalance bricks by weight or drain them.

Data movement is minimal: a brick gives up only what exceeds its fair share, and only bricks below their share receive
it. No move violates the failure domain rule. A plan has a limited size, so the caller executes it, recounts and plans
again until nothing is left to move.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence

import attrs

from dwd.model.display import shown_bytes
from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.placement.rendezvous import Candidate, ShardPlacer
from dwd.placement.shares import fair_shares
from dwd.placement.target_selection import TargetSelector
from dwd.placement.usage import BrickUsage, shard_bytes

_EXAMPLES_MAX = 16  # segments listed in a refusal


@attrs.frozen
class Move:
    """A move of some of one segment's shards to other bricks."""

    segment: Segment
    new: tuple[BrickId, ...]  # all of the segment's bricks after the move

    @property
    def shards(self) -> list[tuple[ShardIndex, BrickId, BrickId]]:
        """The index, source brick and target brick of each shard that moves."""
        pairs = enumerate(zip(self.segment.bricks, self.new, strict=True))
        return [(ShardIndex(i), old, new) for i, (old, new) in pairs if old != new]

    @property
    def bytes(self) -> int:
        """The number of bytes to copy."""
        return len(self.shards) * shard_bytes(self.segment)


@attrs.frozen
class MovePlan:
    """One batch of shard moves."""

    moves: tuple[Move, ...]
    bytes: int  # bytes that these moves copy
    least: int  # minimum bytes that any plan must move to reach the goal
    left: int  # bytes left to move, because the plan was full or no brick can take them


@attrs.frozen
class Shortfall:
    """The reason why bricks cannot be drained: the data that would fall below its protection."""

    segments: int
    bytes: int  # bytes of file data
    examples: tuple[SegmentId, ...]
    reason: str


def plan_balance(
    segments: Iterable[Segment], held: BrickUsage, candidates: Iterable[Candidate], segments_max: int
) -> MovePlan:
    """Plan moves of at most `segments_max` segments from bricks above their fair share to bricks below it.

    Candidates with weight 0 are neither sources nor targets.
    """
    known = list(candidates)
    ledger = _Ledger(held, _fair_bytes(known, held))
    selector = TargetSelector(known, ledger)
    moves: list[Move] = []
    moved = 0
    for segment in segments:
        if len(moves) >= segments_max:
            break
        move = _relieve(segment, ledger, selector)
        ledger.mark_visited(segment)
        if move is not None:
            moves.append(move)
            moved += move.bytes
    return MovePlan(tuple(moves), moved, ledger.least, ledger.least - moved)


def overfull(held: BrickUsage, candidates: Sequence[Candidate], tolerance: float) -> set[BrickId]:
    """Return the bricks above their fair share, or none if every brick is within a fraction of its share."""
    shares = [(brick, held.by_brick.get(brick, 0), share) for brick, share in _fair_bytes(candidates, held).items()]
    is_balanced = all(abs(size - share) <= tolerance * share for _, size, share in shares)
    return set() if is_balanced else {brick for brick, size, share in shares if size > share}


def plan_drain(
    segments: Iterable[Segment], leaving: Collection[BrickId], candidates: Iterable[Candidate], segments_max: int
) -> MovePlan:
    """Plan moves of at most `segments_max` segments off the `leaving` bricks."""
    selector = TargetSelector(_without(leaving, candidates))
    moves: list[Move] = []
    moved = least = 0
    for segment in segments:
        indexes = [i for i, brick in enumerate(segment.bricks) if brick in leaving]
        least += len(indexes) * shard_bytes(segment)
        if not indexes or len(moves) >= segments_max:
            continue
        move = Move(segment, _with_moved(segment, indexes, selector))
        if move.shards:
            moves.append(move)
            moved += move.bytes
    return MovePlan(tuple(moves), moved, least, least - moved)


def plan_spread(segments: Iterable[Segment], candidates: Iterable[Candidate]) -> list[Move]:
    """Plan moves for segments that have more shards in one failure domain than they can afford to lose.

    Replicas are also spread as evenly as new ones would be, so that each of three nodes gets one of three copies. This
    affects segments that were written before new nodes or racks were added.
    """
    known = list(candidates)
    selector = TargetSelector(known)
    if selector.chooser.domains == selector.chooser.bricks:
        return []  # no domain has two bricks
    domain = {candidate.brick: candidate.domain for candidate in known}
    moves = (Move(segment, _with_moved(segment, _crowded(segment, domain, selector), selector)) for segment in segments)
    return [move for move in moves if move.shards]


def _crowded(segment: Segment, domain: Mapping[BrickId, str], selector: TargetSelector) -> list[int]:
    """Return the indexes of the shards that exceed the limit of their failure domain."""
    chooser, protection = selector.chooser, segment.protection
    limit = chooser.limit(protection.m)
    if protection.k == 1 and chooser.bricks >= protection.width:
        limit = min(limit, chooser.spread(protection.width))
    shards_in_domain: Counter[str] = Counter()
    crowded = []
    for index, brick in enumerate(segment.bricks):
        if brick in domain:
            shards_in_domain[domain[brick]] += 1
            if shards_in_domain[domain[brick]] > limit:
                crowded.append(index)
    return crowded


def drain_shortfall(
    segments: Iterable[Segment], leaving: Collection[BrickId], candidates: Iterable[Candidate]
) -> Shortfall | None:
    """Return what would fall below its protection without these bricks, or None if they can be drained."""
    chooser = ShardPlacer(_without(leaving, candidates))
    fits: dict[Protection, bool] = {}
    short: Counter[Protection] = Counter()
    examples: list[SegmentId] = []
    count = live = 0
    for segment in segments:
        if segment.protection not in fits:
            fits[segment.protection] = chooser.holds(segment.protection)
        if fits[segment.protection] or _has_none_on(segment, leaving):
            continue
        count, live = count + 1, live + segment.live
        short[segment.protection] += 1
        if len(examples) < _EXAMPLES_MAX:
            examples.append(segment.id)
    if not count:
        return None
    named = ", ".join(f"{number} at {protection.name}" for protection, number in short.items())
    reason = (
        f"only {chooser.bricks} bricks in {chooser.domains} failure domains would remain, too few for {count} "
        f"segments ({named}) holding {shown_bytes(live)} of file data: "
        "add bricks first, or choose a protection that fits"
    )
    return Shortfall(count, live, tuple(examples), reason)


def _has_none_on(segment: Segment, leaving: Collection[BrickId]) -> bool:
    """Return whether the segment has no shard on these bricks."""
    return not any(brick in leaving for brick in segment.bricks)


def _without(leaving: Collection[BrickId], candidates: Iterable[Candidate]) -> list[Candidate]:
    return [
        attrs.evolve(candidate, weight=0.0) if candidate.brick in leaving else candidate for candidate in candidates
    ]


def _with_moved(segment: Segment, indices: Iterable[int], selector: TargetSelector) -> tuple[BrickId, ...]:
    """Return the segment's bricks with the given shards reassigned wherever a target is available."""
    bricks = list(segment.bricks)
    for index in indices:
        others = [brick for i, brick in enumerate(bricks) if i != index]
        bricks[index] = selector.take(segment, others) or bricks[index]
    return tuple(bricks)


class _Ledger:
    """Each brick's excess over its fair share (negative for a deficit) and its remaining chances to fix it.

    A pass over the segments visits each shard once. Bricks with a large imbalance and few remaining chances go first;
    otherwise only segments that cannot help them would be left.
    """

    def __init__(self, held: BrickUsage, fair: Mapping[BrickId, float]) -> None:
        self._excess = {brick: held.by_brick.get(brick, 0) - share for brick, share in fair.items()}
        self._unvisited = Counter(held.by_brick)
        self._unvisited_total = held.of_one
        self.weights = {brick: -excess for brick, excess in self._excess.items() if excess < 0}
        self.least = int(sum(excess for excess in self._excess.values() if excess > 0))

    def wants(self, brick: BrickId, size: int) -> bool:
        """Return whether the brick is at least `size` bytes below its share."""
        return self._excess[brick] <= -size

    def sated(self, brick: BrickId, size: int) -> float:
        """Rank the brick by its deficit relative to the unvisited segments that have no shard on it."""
        return self._excess[brick] / max(size, self._unvisited_total - self._unvisited[brick])

    def assign(self, brick: BrickId, size: int) -> None:
        """Add `size` bytes to the brick's usage."""
        self._excess[brick] += size

    def heavy(self, segment: Segment) -> list[int]:
        """Return the indexes of the shards that should leave their bricks, most urgent first."""
        size = shard_bytes(segment)
        found = [i for i, brick in enumerate(segment.bricks) if self._excess.get(brick, 0) >= size]
        found.sort(key=lambda i: -self._excess[segment.bricks[i]] / max(size, self._unvisited[segment.bricks[i]]))
        return found

    def mark_visited(self, segment: Segment) -> None:
        """Mark the segment as visited."""
        size = shard_bytes(segment)
        self._unvisited_total -= size
        for brick in segment.bricks:
            self._unvisited[brick] -= size


def _relieve(segment: Segment, ledger: _Ledger, selector: TargetSelector) -> Move | None:
    """Plan a move of the segment's shards from bricks above their share to bricks below it."""
    heavy = ledger.heavy(segment)
    move = Move(segment, _with_moved(segment, heavy, selector)) if heavy else None
    if move is None or not move.shards:
        return None
    for _, source, _ in move.shards:
        ledger.assign(source, -shard_bytes(segment))
    return move


def _fair_bytes(candidates: Sequence[Candidate], held: BrickUsage) -> dict[BrickId, float]:
    """Return the bytes that each brick would hold according to the weights, given an even spread over domains.

    Regardless of weight, a brick holds at most one shard of a segment, and a domain at most as many as the even spread
    allows.
    """
    inside: dict[str, list[Candidate]] = {}
    for candidate in candidates:
        if candidate.weight > 0:
            inside.setdefault(candidate.domain, []).append(candidate)
    sizes = [len(bricks) for bricks in inside.values()]
    total = sum(held.by_brick.get(candidate.brick, 0) for bricks in inside.values() for candidate in bricks)
    level = 1
    while level < max(sizes, default=0) and sum(min(size, level) for size in sizes) * held.of_one < total:
        level += 1
    weights = [sum(candidate.weight for candidate in bricks) for bricks in inside.values()]
    least = [float(min(size, level - 1) * held.of_one) for size in sizes]
    most = [float(min(size, level) * held.of_one) for size in sizes]
    fair: dict[BrickId, float] = {}
    for bricks, share in zip(inside.values(), fair_shares(weights, total, least, most), strict=True):
        minimums, maximums = [0.0] * len(bricks), [float(held.of_one)] * len(bricks)
        shares = fair_shares([candidate.weight for candidate in bricks], share, minimums, maximums)
        fair |= {candidate.brick: share for candidate, share in zip(bricks, shares, strict=True)}
    return fair
