"""What the bricks in service can hold, those that are merely away too.

Rules: nothing is written at a mode that they cannot hold. A single domain holds any mode, and what it stored while the
others were away could not be spread when they are back.
"""

from collections.abc import Iterable
from functools import cached_property

from dwd.model.protection import Protection
from dwd.model.topology import Level, level_to_spread_over, parse_domain
from dwd.namespace.records import BrickRecord
from dwd.placement.rendezvous import Candidate, Chooser


class InService:
    """By the records as they are when it is made."""

    def __init__(self, wanted: Level, records: Iterable[BrickRecord]) -> None:
        self._records = [record for record in records if record.standing.takes_new]
        self.level = level_to_spread_over(wanted, (record.domain for record in self._records))  # when all are here

    def holds(self, protection: Protection) -> bool:
        """Whether a segment fits at full width, so that the loss of any domain leaves enough of it."""
        return self._chooser.holds(protection)

    def cap(self, wanted: Protection) -> Protection:
        """The most of a mode that is to be written."""
        return self._chooser.fitting(wanted) if self._chooser.domains > 1 else wanted

    @cached_property
    def _chooser(self) -> Chooser:
        return Chooser(
            Candidate(one.id, one.weight, parse_domain(one.domain).at(self.level, one.id)) for one in self._records
        )
