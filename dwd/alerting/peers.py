"""The exchange of observations and alert state between nodes. It uses no log, and so needs no quorum."""

import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Final, TypeVar

import attrs
import msgspec
import trio

from dwd.alerting.core.conditions import Observation
from dwd.alerting.core.state import State
from dwd.alerting.observer import Observer
from dwd.alerting.replica import Replica
from dwd.metadata.metadata import Metadata
from dwd.model.errors import DwError
from dwd.model.ids import NodeId
from dwd.wire.admin.command import AdminCommand, AuditClass, Delegation, Permission, Request
from dwd.wire.admin.protocol import decode_report
from dwd.wire.admin.reports import Report

_log = logging.getLogger("dwd.alerting")
_ANSWER_S_MAX: Final = 2.0
_ReportT = TypeVar("_ReportT", bound=Report)


class ObserveRequest(Request, frozen=True, kw_only=True):
    """The metrics that rules need, and the digest of the caller's state."""

    metrics: tuple[str, ...]
    digest: str


class ObserveReport(Report, frozen=True, kw_only=True):
    """A node's observation, and its state if that differs."""

    observation: Observation
    state: State | None
    is_witness: bool
    is_settled: bool


class MergeRequest(Request, frozen=True, kw_only=True):
    """The caller's state."""

    state: State


OBSERVE: Final = AdminCommand(
    "alert observe", "return the findings and metrics of the receiving node",
    ObserveRequest, ObserveReport, Permission.OWN, AuditClass.NONE, delegation=Delegation.NEVER,
)  # fmt: skip
MERGE: Final = AdminCommand(
    "alert merge", "merge the alert state into that of the receiving node",
    MergeRequest, Report, Permission.OWN, AuditClass.NONE, delegation=Delegation.NEVER,
)  # fmt: skip


@attrs.frozen(kw_only=True)
class Peers:
    """Both ends of the exchange. A witness is observed, but keeps no state."""

    metadata: Metadata
    replica: Replica
    observer: Observer
    is_witness: Callable[[], bool]
    ask_node: Callable[[NodeId, str, bytes], Awaitable[bytes]]
    settled: trio.Event = attrs.Factory(trio.Event)  # set once this node has had time to reach the others

    def others(self, *, witnesses: bool = True) -> list[NodeId]:
        """Return the other members."""
        members = (one for one in self.metadata.state.nodes() if one.is_present and (witnesses or not one.witness))
        return [one.id for one in members if one.id != self.observer.node]

    async def call(self, node: NodeId, verb: AdminCommand[Request, _ReportT], request: Request) -> _ReportT:
        """Run a command on another node. Raises its errors, or Unreachable."""
        return decode_report(verb, msgspec.Raw(await self.ask_node(node, verb.name, msgspec.msgpack.encode(request))))

    async def poll(self, metrics: Collection[str]) -> list[ObserveReport]:
        """Return the reports of the nodes that answer."""
        request = ObserveRequest(metrics=tuple(metrics), digest=self.replica.digest)
        reports = await self._call_each(self.others(), OBSERVE, request)
        return sorted(reports, key=lambda report: report.observation.node)

    async def publish(self) -> None:
        """Send the state to the other nodes. One that misses it gets it after the next poll."""
        await self._call_each(self.others(witnesses=False), MERGE, MergeRequest(state=self.replica.state))

    async def _call_each(
        self, nodes: Collection[NodeId], verb: AdminCommand[Request, _ReportT], request: Request
    ) -> list[_ReportT]:
        reports: list[_ReportT] = []

        async def call(node: NodeId) -> None:
            try:
                reports.append(await self.call(node, verb, request))
            except DwError as failure:  # an unreachable node is a health finding already
                _log.debug("%s failed on node %d: %s", verb.name, node, failure)

        if nodes:
            with trio.move_on_after(_ANSWER_S_MAX):
                async with trio.open_nursery() as nursery:
                    for node in nodes:
                        nursery.start_soon(call, node)
        return reports

    async def serve_observe(self, request: ObserveRequest) -> ObserveReport:
        """Answer poll()."""
        is_witness = self.is_witness()
        state = None if is_witness or request.digest == self.replica.digest else self.replica.state
        seen = self.observer.observe(request.metrics)
        return ObserveReport(observation=seen, state=state, is_witness=is_witness, is_settled=self.settled.is_set())

    async def serve_merge(self, request: MergeRequest) -> Report:
        """Answer publish()."""
        self.replica.merge(request.state)
        return Report()
