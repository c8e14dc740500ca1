"""The protection modes that the in-service bricks can hold, counting temporarily offline bricks.

Nothing is written in a mode that these bricks cannot hold. A single failure domain can hold any mode, so data written
there while the others were offline could otherwise not be spread out when they return.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from functools import cached_property
from typing import Final

from dwd.model.buckets import is_bucket
from dwd.model.ids import NO_BRICK, BrickId
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.model.topology import Level, level_to_spread_over, parse_domain
from dwd.placement.rendezvous import Candidate, ShardPlacer
from dwd.statemachine.schema.records import BrickRecord

_COPIES_MAX: Final = 6  # with more, a domain may have any number that it can afford to lose


class InServiceBricks:
    """The in-service bricks at construction time. The methods consider only disks."""

    def __init__(self, wanted: Level, records: Iterable[BrickRecord]) -> None:
        self._known = list(records)
        serving = [record for record in self._known if record.admin_state.takes_new]
        self.bucket = next((record.id for record in serving if is_bucket(record.id)), None)  # takes all new segments
        self._records = [record for record in serving if not is_bucket(record.id)]
        self.level = level_to_spread_over(wanted, (record.domain for record in self._records))  # with all online

    def holds(self, protection: Protection) -> bool:
        """Return whether a full-width segment can be placed so that it survives the loss of any one domain."""
        return self._placer.holds(protection)

    def cap(self, wanted: Protection) -> Protection:
        """Return `wanted`, reduced if necessary to a mode that the bricks can hold."""
        return self._placer.fitting(wanted) if self._placer.domains > 1 else wanted

    def fitting(self, wanted: Protection) -> Protection:
        """Return the mode that data gets when all bricks are online."""
        return self._placer.fitting(wanted) if self._placer.bricks else wanted

    @property
    def can_crowd(self) -> bool:
        """Whether there are several domains, and one of them has several bricks."""
        return self._placer.domains not in {1, len(self.domains)}

    @cached_property
    def crowding_limits(self) -> tuple[str, tuple[int, ...]]:
        """The level, and the most copies that a domain should have, by the number of copies from 1 on."""
        placer = self._placer
        return self.level.name, tuple(placer.spread(n) if placer.bricks >= n else n for n in range(1, _COPIES_MAX + 1))

    def is_crowded(self, segment: Segment) -> bool:
        """Return whether a segment is concentrated or has unevenly spread copies, counting draining bricks too."""
        (k, m), domains = (segment.protection.k, segment.protection.m), self._all_domains
        limit = min(m, self.crowding_limits[1][m]) if k == 1 and m < _COPIES_MAX else m
        used = [domains[brick] for brick in segment.bricks if brick in domains]
        return m > 0 and any(used.count(domain) > limit for domain in used)

    @cached_property
    def _all_domains(self) -> Mapping[BrickId, str]:
        disks = (record for record in self._known if not is_bucket(record.id))
        return {record.id: parse_domain(record.domain).at(self.level, record.id) for record in disks}

    def is_concentrated(self, segment: Segment) -> bool:
        """Return whether one domain has too many shards of a segment to lose, although there are other domains."""
        m, domains = segment.protection.m, self.domains
        if not (m and self.can_crowd):
            return False
        placed = Counter(domains.get(brick, brick) for brick in segment.bricks if brick != NO_BRICK)
        return max(placed.values(), default=0) > m

    def shards_by_domain(self, protection: Protection, offline: Collection[BrickId] = ()) -> list[int]:
        """Return the most shards of a segment that each domain with an online brick may receive."""
        online = Counter(domain for brick, domain in self.domains.items() if brick not in offline)
        limit = self._placer.limit(protection.m)
        return [min(bricks, limit) for bricks in online.values()]

    @cached_property
    def domains(self) -> Mapping[BrickId, str]:
        """The failure domain of each brick."""
        return {record.id: parse_domain(record.domain).at(self.level, record.id) for record in self._records}

    @cached_property
    def _placer(self) -> ShardPlacer:
        return ShardPlacer(Candidate(record.id, record.weight, self.domains[record.id]) for record in self._records)
