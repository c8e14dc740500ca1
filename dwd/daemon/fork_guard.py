"""The guard that keeps apart the nodes and regions that have continued from different copies of a log (ADR 74)."""

import math
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import trio
from msgspec.structs import replace

from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.cluster_version import TERM_MARKS
from dwd.model.errors import DwError, HistoryForked, Unreachable
from dwd.model.ids import LogIndex, NodeId, VolumeId
from dwd.model.log_history import LogHistory
from dwd.model.region import REGIONS_MAX, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.protection_commands import PutDocument
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.term_marks import TERM_MARKS_KIND, mark_term, read_history
from dwd.system.runtime.aligned_ticks import next_tick
from dwd.system.runtime.background import Attempt, run_loop
from dwd.system.runtime.waiting import Wakeup
from dwd.wire import health
from dwd.wire.health import Symptom
from dwd.wire.peer_messages import PeerReply
from dwd.wire.region_messages import AskRegions, Feed, KnownRegions, RegionRequest

_RETRY_S: Final = 1.0
_STORE_S: Final = 2.0  # between updates of the stored histories
_IDENTIFY_S_MAX: Final = 3.0  # less than the sender of gossip waits for the reply
_REPORT_S: Final = 60.0  # longer than a refused region waits before it calls again


def _addresses(gossip: AskRegions | KnownRegions, region: RegionId) -> set[str]:
    return {address for record in gossip.regions if record.id == region for address in record.addresses}


class ForkGuard:
    """The `HistoryCheck` of one process, and the `RegionCalls` from whose replies it learns of other regions."""

    def __init__(self, identity: VolumeIdentity, consensus: Consensus, metadata: Metadata, calls: RegionCalls) -> None:
        self._identity, self._consensus, self._metadata, self._calls = identity, consensus, metadata, calls
        self._stored = Documents(metadata, "region histories", LogHistory, 2 * REGIONS_MAX)  # by volume id
        self._seen: dict[VolumeId, LogHistory] = {}
        self._stored_at: dict[VolumeId, tuple[int, ...]] = {}
        self._learned = Wakeup()
        self._forked_nodes: dict[NodeId, str] = {}
        self._refused: dict[VolumeId, float] = {}  # when this node last refused a copy of each region
        self._refusing: dict[RegionId, str] = {}  # the regions that refuse this one
        self._recent = self.own()
        consensus.on_applied.append(self._applied)
        consensus.on_replaced.append(self._refresh)

    def _applied(self, command: Command, _: Outcome) -> None:
        if type(command.operation) is PutDocument and command.operation.kind == TERM_MARKS_KIND:
            self._refresh()

    def _refresh(self) -> None:
        self._recent = self.own()

    def own(self) -> LogHistory:
        """See HistoryCheck."""
        return read_history(self._consensus, self._metadata.state)

    def for_bricks(self) -> LogHistory | None:
        """See HistoryCheck."""
        return None if self._identity.group else self._recent

    def check_peer(self, volume: VolumeId, node: NodeId, history: LogHistory | None) -> None:
        """See HistoryCheck."""
        if volume == self._identity.volume:
            self._check_node(node, history)
            return
        self.check_region(volume, history)
        known, shown = self._known(volume), history or LogHistory()
        if shown.number < known.number or (shown.index < known.index and not shown.is_current):
            raise Unreachable(
                f"node {node} of that region lacks changes that were received from it: it is catching up, or the "
                "region was put back to an older copy"
            )

    def _check_node(self, node: NodeId, history: LogHistory | None) -> None:
        if history is not None and history.conflicts_with(own := self.own()):
            self._forked_nodes[node] = (
                f"nodes {self._identity.node} and {node} have committed different changes (up to log entries "
                f"{own.index} and {history.index}), because a majority of nodes was put back to old copies"
            )
        elif history is not None:
            self._forked_nodes.pop(node, None)
            self._consensus.expect_committed(LogIndex(history.index))
        if node in self._forked_nodes:
            raise HistoryForked(self._forked_nodes[node])

    # ---- regions ----

    def _known(self, volume: VolumeId) -> LogHistory:
        stored, seen = self._stored.get(volume.hex()) or LogHistory(), self._seen.get(volume)
        return stored if seen is None or seen.index < stored.index else seen

    def check_region(self, volume: VolumeId, history: LogHistory | None) -> None:
        """See HistoryCheck."""
        if history is not None and history.conflicts_with(self._known(volume)):
            self._refused[volume] = trio.current_time()
            raise HistoryForked(self._region_problem(volume))

    def _region_problem(self, volume: VolumeId) -> str:
        names = {region.volume: region.name for region in region_rows.regions(self._metadata.state)}
        return (
            f"region {names.get(self._identity.volume)} refuses an older copy or a clone of region "
            f"{names.get(volume)}, which lacks changes that the original made"
        )

    async def request(self, region: RegionId, request: RegionRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        """See RegionCalls. Raises HistoryForked if either region is a copy."""
        try:
            reply, payload = await self._calls.request(region, request, timeout_s)
        except HistoryForked as refusal:
            self._refusing[region] = str(refusal)
            raise
        self._refusing.pop(region, None)
        history = reply.history if isinstance(reply, Feed | KnownRegions) else None
        if history and history.marks and (record := region_rows.find_region(self._metadata.state, region)):
            self.check_region(record.volume, history)
            self._seen[record.volume] = self._known(record.volume).merged(history)
            self._learned.set()
        return reply, payload

    async def gossip(
        self, handle: Callable[[RegionId, AskRegions], Awaitable[KnownRegions]], sender: RegionId, request: AskRegions
    ) -> KnownRegions:
        """Add the durable history to a gossip reply, unless that only confirms the progress of a resync."""
        await self._check_moved(sender, request)
        reply = await handle(sender, request)
        if not request.coming:
            reply = replace(reply, history=self.own())
            await self._metadata.barrier()
        return reply

    async def _check_moved(self, sender: RegionId, request: AskRegions) -> None:
        """Raise HistoryForked if a region announces only new addresses, but still runs at the known ones."""
        known, announced = region_rows.find_region(self._metadata.state, sender), _addresses(request, sender)
        if known is None or not announced or not announced.isdisjoint(known.addresses):
            return
        try:
            reply, _ = await self._calls.request(sender, AskRegions(()), _IDENTIFY_S_MAX)
        except DwError:
            return  # it has moved
        if isinstance(reply, KnownRegions) and _addresses(reply, sender) == set(known.addresses):
            self._refused[known.volume] = trio.current_time()
            raise HistoryForked(self._region_problem(known.volume))

    # ---- the leader ----

    async def run(self) -> None:
        """Mark each term in which this node leads, and store what it sees of other regions, until cancelled."""
        await self._consensus.status.while_leading(
            lambda: run_loop("term-mark", self._lead, retry_on=DwError, retry_s=_RETRY_S)
        )

    async def _lead(self) -> None:
        while self._metadata.state.version < TERM_MARKS:
            await next_tick(_RETRY_S)
        mark_term(self._consensus, self._metadata)
        await run_loop("region-histories", self._store_seen, retry_on=DwError, retry_s=_RETRY_S)

    async def _store_seen(self) -> None:
        """Store a history only after other progress. Idle regions would otherwise keep recording each other."""
        await self._learned.wait()
        await self._store()
        await trio.sleep(_STORE_S)

    async def _store(self) -> None:
        """Store the histories of the regions with new marks, changes or acknowledgments. Raises DwError."""
        if not (self._seen and self._consensus.leads) or self._metadata.state.version < TERM_MARKS:
            return
        peers = region_rows.peers(self._metadata.state)
        for former in self._stored.all().keys() - {region.volume.hex() for region in peers}:
            await self._stored.update(former, lambda _: None)
        for region in peers:
            progress = (self._known(region.volume).number, region.applied, region.acked)
            if self._stored_at.get(region.volume) != progress:
                await self._store_one(region.volume)
                self._stored_at[region.volume] = progress

    async def _store_one(self, volume: VolumeId) -> None:
        await self._stored.update(volume.hex(), lambda _: self._known(volume))

    async def before_stop(self) -> None:
        """Store the latest histories if that is quick."""
        with trio.move_on_after(_RETRY_S), Attempt("region-histories"):
            await self._store()

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding for each node or region with which this node has no common history."""
        for node, problem in self._forked_nodes.items():
            if (record := self._metadata.state.find_node(node)) is None or record.is_present:
                yield Symptom(health.HISTORY_FORKED, f"node {node}", problem)
        for region in region_rows.peers(self._metadata.state) if self._refused or self._refusing else ():
            if trio.current_time() < self._refused.get(region.volume, -math.inf) + _REPORT_S:
                yield Symptom(health.REGION_FORKED, f"region {region.name}", self._region_problem(region.volume))
            elif region.id in self._refusing:
                yield Symptom(health.REGION_FORKED, f"region {region.name}", self._refusing[region.id])
