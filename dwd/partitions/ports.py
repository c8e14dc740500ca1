"""Interfaces between the services of this package."""

from typing import Protocol

from dwd.partitions.core.load import Action, ClusterLoad


class Balanced(Protocol):
    """What the balancer observes and changes. Use it only on the leader of the root group."""

    async def observe(self) -> ClusterLoad:
        """Return the current placement, with the request rates since the previous call. Raises DwError."""

    async def perform(self, action: Action) -> None:
        """Carry out an action and return when it is complete. Raises DwError."""
