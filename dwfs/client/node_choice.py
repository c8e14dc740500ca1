"""A client-only mount's choice of a node, made whenever it connects.

Mounts do not know of each other. The policies that depend on other mounts or on latency therefore ask all nodes at once
and compare the answers.
"""

import random
import statistics
from collections.abc import Collection, Mapping
from typing import Final

import attrs

from dwd.model.cluster import Address
from dwfs.config import RemoteOptions
from dwfs.sdk.selection import DEFAULT_POLICY, Policy, Selector, parse_policy, weighted

_RANDOM: Final = random.SystemRandom()


@attrs.frozen
class Offer:
    """What a mount learns from a node that admits it."""

    mounts: int | None  # None from a node that is too old to report it
    latency_s: float  # includes the node's check with its leader
    upload_key: bytes = attrs.field(default=b"", repr=False)


class NodeChoice:
    """The policy of one mount. The node of the previous connection is suspect, and is used only if no other answers."""

    def __init__(self, options: RemoteOptions) -> None:
        self._policy = parse_policy(options.balance or DEFAULT_POLICY)
        self._weights = weighted(options.servers, options.weights)
        self._servers = list(options.servers)  # the most recently used last
        self._suspect: Address | None = None
        self.compares = self._policy not in {Policy.ORDERED, Policy.WEIGHTED_RANDOM}

    def order(self) -> list[Address]:
        """Return the servers in the order in which to try them."""
        if self._policy is not Policy.WEIGHTED_RANDOM:
            return list(self._servers)
        selector, chosen = Selector(self._policy, self._weights), list[Address]()
        while remaining := self._weights.keys() - {*chosen, self._suspect}:
            chosen.append(selector.choose(remaining, 0.0, _RANDOM.random()))
        return chosen if self._suspect is None else [*chosen, self._suspect]

    def can_decide(self, answered: Collection[Address]) -> bool:
        """Return whether no further answer is needed, given that some node has admitted the mount."""
        return not self.compares or all(server in answered or server == self._suspect for server in self._servers)

    def best(self, offers: Mapping[Address, Offer]) -> Address:
        """Return the node to use. One that does not report its mounts is taken to have the average number."""
        usable = {server: offer for server, offer in offers.items() if server != self._suspect} or offers
        counts = [offer.mounts for offer in usable.values() if offer.mounts is not None]
        selector = Selector(
            self._policy, {server: weight for server, weight in self._weights.items() if server in usable}
        )
        selector.skip(sum(counts) if len(counts) == len(usable) else _RANDOM.randrange(len(usable)))
        for server, offer in usable.items():
            selector.count(server, statistics.fmean(counts or [0]) if offer.mounts is None else offer.mounts)
            selector.answered(server, offer.latency_s)
        return selector.choose(usable, 0.0, _RANDOM.random())

    def used(self, server: Address) -> None:
        """Record the node of the current connection."""
        self._suspect = server
        self._servers = [*(address for address in self._servers if address != server), server]
