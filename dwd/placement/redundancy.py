"""The number of failure domains that data can lose."""

from collections.abc import Iterable
from itertools import accumulate

from dwd.model.protection import Protection


def failures_tolerated(protection: Protection, shards_by_domain: Iterable[int]) -> int:
    """Return how many domains can fail in the worst case, given the most shards of a segment that each may hold."""
    return sum(lost <= protection.m for lost in accumulate(sorted(shards_by_domain, reverse=True)))
