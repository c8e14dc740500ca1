"""How a brick is at the moment, as this node sees it; what was made of it is its standing, in its record."""

from enum import StrEnum

import attrs
import trio


class Condition(StrEnum):
    """What is known of a brick at this moment."""

    ONLINE = "online"
    SUSPECTED = "suspected"  # errors, or slower than its peers: read last, and nothing new is put there
    MISSING = "missing"  # no such folder, or no superblock in it
    FAULTED = "faulted"  # it does not answer
    FOREIGN = "foreign"  # another brick lies in its place


@attrs.frozen
class BrickCondition:
    """A condition, why, and since when (trio's clock)."""

    condition: Condition
    evidence: str
    is_seen: bool = True  # False: nobody has looked yet, so it says nothing against the brick
    since: float = attrs.field(factory=trio.current_time)
