"""The current condition of a brick as seen by this node, as opposed to the admin state in its record."""

from enum import StrEnum

import attrs
import trio


class Condition(StrEnum):
    """The observed condition of a brick."""

    ONLINE = "online"
    SUSPECTED = "suspected"  # failing or slower than its peers: read last, and given no new shards
    MISSING = "missing"  # the directory or its superblock is absent
    FAULTED = "faulted"  # not responding
    FOREIGN = "foreign"  # a different brick is in its place

    @property
    def is_offline(self) -> bool:
        """Whether a brick in this condition cannot be read."""
        return self not in {Condition.ONLINE, Condition.SUSPECTED}


@attrs.frozen
class BrickCondition:
    """A condition with its evidence and start time (on trio's clock). While offline, that is the outage's start."""

    condition: Condition
    evidence: str
    is_seen: bool = True  # False until the first probe; the condition is then no evidence of a fault
    since: float = attrs.field(factory=trio.current_time)
    is_unresponsive: bool = False  # offline because it or its node did not reply
