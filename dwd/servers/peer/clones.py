"""Detection of a second daemon with the identity of a node, as after a virtual machine was cloned (ADR 74)."""

from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import attrs
import trio

from dwd.model.errors import DataBusy, DwError
from dwd.model.ids import NodeId
from dwd.wire import health
from dwd.wire.health import Symptom

_IDENTIFY_S_MAX: Final = 3.0  # less than the caller waits for its handshake
_REPORT_S: Final = 60.0  # longer than a refused daemon waits before it dials again


@attrs.define(eq=False)
class CloneGuard:
    """The arbiter between two runs of one node: the one that responds at the node's address is the member."""

    own_run: bytes
    _run_at_address: Callable[[NodeId], Awaitable[bytes]]  # raises DwError
    _refused: dict[NodeId, tuple[float, str]] = attrs.field(factory=dict, init=False)

    async def arbitrate(self, node: NodeId, run: bytes, remote: str) -> None:
        """Decide on a caller while another run of its node is connected. Raises DataBusy if the caller is a copy."""
        try:
            with trio.fail_after(_IDENTIFY_S_MAX):
                member = await self._run_at_address(node)
        except (DwError, trio.TooSlowError):
            return  # the earlier run has ended, and the node may have moved
        if member and member != run:
            self._refused[node] = trio.current_time(), remote.partition(" port ")[0]
            raise DataBusy(f"node {node} is already running at its address, and this daemon is a copy of it")

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding for each node of which a copy has been refused recently."""
        for node, (refused_at, host) in self._refused.items():
            if trio.current_time() - refused_at < _REPORT_S:
                yield Symptom(health.NODE_CLONED, f"node {node}", f"a copy of node {node} is running on {host}")
