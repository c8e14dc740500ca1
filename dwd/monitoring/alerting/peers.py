"""The exchange of observations and alert state between nodes. It uses no log, and so needs no quorum."""

import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Final, TypeVar

import attrs
import msgspec
import trio

from dwd.model.errors import DwError
from dwd.model.ids import NodeId
from dwd.monitoring.alerting.core.conditions import Observation
from dwd.monitoring.alerting.core.state import State, changes, digest
from dwd.monitoring.alerting.observer import Observer
from dwd.monitoring.alerting.replica import Replica
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.admin.command import AdminCommand, AuditClass, Delegation, Permission, Request
from dwd.wire.admin.protocol import decode_report
from dwd.wire.admin.reports import Report

_log = logging.getLogger("dwd.alerting")
_REPLY_TIMEOUT_S: Final = 2.0
_AT_ONCE: Final = 10  # more nodes are called in turns, so that their replies do not delay the Raft heartbeats
_TURN_S: Final = 0.1
_ReportT = TypeVar("_ReportT", bound=Report)


class ObserveRequest(Request, frozen=True, kw_only=True):
    """The metrics that rules need, and the digest of the state that the caller expects the node to have."""

    metrics: tuple[str, ...]
    digest: str


class ObserveReport(Report, frozen=True, kw_only=True):
    """A node's observation, and its state if that differs."""

    observation: Observation
    state: State | None
    is_witness: bool  # or it leaves the evaluation to others for another reason
    is_settled: bool


class MergeRequest(Request, frozen=True, kw_only=True):
    """The caller's state, or the part of it that the node lacks."""

    state: State


OBSERVE: Final = AdminCommand(
    "alert observe", "return the findings and metrics of the receiving node",
    ObserveRequest, ObserveReport, Permission.OWN, AuditClass.NONE, delegation=Delegation.NEVER,
)  # fmt: skip
MERGE: Final = AdminCommand(
    "alert merge", "merge the alert state into that of the receiving node",
    MergeRequest, Report, Permission.OWN, AuditClass.NONE, delegation=Delegation.NEVER,
)  # fmt: skip


@attrs.frozen
class _Copy:
    """The state that a node is believed to have. Each poll verifies it."""

    state: State
    digest: str


_UNKNOWN: Final = _Copy(State(), "")


@attrs.frozen(kw_only=True)
class Peers:
    """Both ends of the exchange. A witness is observed, but keeps no state."""

    metadata: Metadata
    replica: Replica
    observer: Observer
    is_witness: Callable[[], bool]
    defers: Callable[[], bool] = bool  # to the voters, so that not every node polls all others without a leader
    call_node: Callable[[NodeId, str, bytes], Awaitable[bytes]]
    warmed_up: trio.Event = attrs.Factory(trio.Event)  # set once this node has had time to reach the others
    _copies: dict[NodeId, _Copy] = attrs.field(factory=dict, init=False)

    def abstains(self) -> bool:
        """Return whether this node leaves the evaluation to others even if there is no leader."""
        return self.is_witness() or self.defers()

    def others(self, *, witnesses: bool = True) -> list[NodeId]:
        """Return the other members."""
        members = (node for node in self.metadata.state.nodes() if node.is_present and (witnesses or not node.witness))
        return [node.id for node in members if node.id != self.observer.node]

    async def call(self, node: NodeId, command: AdminCommand[Request, _ReportT], request: Request) -> _ReportT:
        """Run a command on another node. Raises its errors, or Unreachable."""
        return decode_report(
            command, msgspec.Raw(await self.call_node(node, command.name, msgspec.msgpack.encode(request)))
        )

    async def poll(self, metrics: Collection[str]) -> list[ObserveReport]:
        """Return the reports of the nodes that reply. The caller must merge their states."""
        nodes, reports = self.others(), list[ObserveReport]()
        for removed in self._copies.keys() - nodes:
            del self._copies[removed]

        async def observe(node: NodeId) -> None:
            copy = self._copies.get(node) or self._own_copy()
            report = await self.call(node, OBSERVE, ObserveRequest(metrics=tuple(metrics), digest=copy.digest))
            self._copies[node] = copy if report.state is None else _Copy(report.state, digest(report.state))
            reports.append(report)

        await _call_each(nodes, observe)
        return sorted(reports, key=lambda report: report.observation.node)

    async def publish(self) -> None:
        """Send the other nodes what they lack. One that misses it gets it after the next poll."""

        async def send(node: NodeId) -> None:
            own, copy = self._own_copy(), self._copies.get(node, _UNKNOWN)
            await self.call(node, MERGE, MergeRequest(state=changes(copy.state, own.state)))
            self._copies[node] = own

        nodes = self.others(witnesses=False)
        outdated = [node for node in nodes if self._copies.get(node, _UNKNOWN).digest != self.replica.digest]
        await _call_each(outdated, send)

    def _own_copy(self) -> _Copy:
        return _Copy(self.replica.state, self.replica.digest)

    async def serve_observe(self, request: ObserveRequest) -> ObserveReport:
        """Serve a peer's poll()."""
        is_witness = self.is_witness()
        state = None if is_witness or request.digest == self.replica.digest else self.replica.state
        observation = self.observer.observe(request.metrics)
        return ObserveReport(
            observation=observation, state=state, is_witness=self.abstains(), is_settled=self.warmed_up.is_set()
        )

    async def serve_merge(self, request: MergeRequest) -> Report:
        """Serve a peer's publish()."""
        self.replica.merge(request.state)
        return Report()


async def _call_each(nodes: Collection[NodeId], call: Callable[[NodeId], Awaitable[None]]) -> None:
    async def attempt(node: NodeId) -> None:
        try:
            with trio.move_on_after(_REPLY_TIMEOUT_S):
                await call(node)
        except DwError as failure:  # an unreachable node is a health finding already
            _log.debug("the exchange of alerts with node %d failed: %s", node, failure)

    async with trio.open_nursery() as nursery:
        for position, node in enumerate(nodes):
            if position and not position % _AT_ONCE:
                await trio.sleep(_TURN_S)
            nursery.start_soon(attempt, node)
