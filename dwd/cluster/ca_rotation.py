"""The leader's side of CA rotation, and the admin commands that start and inspect it.

- All checks run before anything changes.
- A rotation begins once every full node has the new CA key, so any leader can continue and no node failure loses the
  key. The key is sent by RPC and never enters the log.
- The rotation must begin in the term in which the key was distributed, because another leader may have distributed a
  different key since.
- A stage ends when every node confirms it. An offline node blocks the stage and is reported; a removed node is ignored.
- The new CA starts signing only when all other regions know it as well.
- A witness takes part in every stage but never receives the key.
"""

import errno
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

import attrs
import trio

from dwd.cluster.ports import ClusterListener, RaftGroup
from dwd.cluster.rotation_plan import NEXT, CaStatusResult, Rotation, RotationBlocker, find_pending_nodes
from dwd.model.ca import RotationStage
from dwd.model.errors import BadRequest, DwError, NamespaceRefusal, NodesUnavailable, NothingToDo, Overloaded
from dwd.model.ids import LogIndex, NodeId
from dwd.model.units import NS_PER_S
from dwd.statemachine.schema.commands import AdvanceRotation, BeginRotation
from dwd.statemachine.schema.records import CaRotationRecord, NodeRecord
from dwd.storage.consensus.leader_term import LeaderTerm, under
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import Attempt, run_loop
from dwd.system.runtime.waiting import Backoff
from dwd.wire.admin.ca import AuthorityNodeRow, AuthorityReport, StageName
from dwd.wire.peer_messages import AskAuthority, CaStatusReply, PeerDone, PeerReply, PeerRequest, TakeAuthority

_log = logging.getLogger("dwd.cluster")
_REPLY_TIMEOUT_S: Final = 5.0
_POLL_S_MIN: Final = 0.2  # poll interval while nodes apply a stage, which takes a fraction of a second
_POLL_S_MAX: Final = 5.0  # poll interval while a node is offline
_GROUPS_S: Final = 2.5  # a node passes new certificates to its group processes within a second
_BLOCKED_WARNING_S: Final = 60.0  # a stage blocked for longer is reported as a problem
_NO_RECORD: Final = LogIndex(0)
_STAGES: Final[dict[RotationStage, StageName]] = {
    RotationStage.TRUST: "trust",
    RotationStage.ISSUE: "issue",
    RotationStage.SETTLED: "settled",
}

CallPeer = Callable[[NodeId, PeerRequest, float], Awaitable[tuple[PeerReply, bytes]]]


@attrs.define(eq=False)
class CaRotator:
    """The CA rotation coordinator. Every node has one, but only the leader's runs and is authoritative."""

    group: RaftGroup
    metadata: Metadata
    listening: ClusterListener
    request: CallPeer  # sends a request to another node
    unaware: Callable[[], Iterable[str]]  # regions that do not know all trusted CAs
    _lock: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _changed: trio.Event = attrs.field(factory=trio.Event, init=False)
    _blockers: Sequence[RotationBlocker] = attrs.field(default=(), init=False)
    _unaware_regions: Sequence[str] = attrs.field(default=(), init=False)
    _waited_since: float = attrs.field(default=0.0, init=False)

    def changed(self) -> None:
        """Signal that the CA record or a node record has changed."""
        changed, self._changed = self._changed, trio.Event()
        changed.set()

    # ---- admin commands ----

    async def rotate(self, *, dry_run: bool) -> AuthorityReport:
        """Start a CA rotation. The current or any later leader completes it.

        Raises:
            NothingToDo: this node is not in a cluster, or a rotation is already in progress.
            NodesUnavailable: a node is unreachable, cannot take part or has not finished the last rotation; nothing was
            changed.
            Overloaded: the cluster changed concurrently, and the rotation was not started.
        """
        group, term = self.group, self.group.term
        with under(LeaderTerm(term, lambda: group.leads and group.term == term)):
            async with self._lock:
                return await self._rotate(dry_run=dry_run)

    async def _rotate(self, *, dry_run: bool) -> AuthorityReport:
        if self.listening.address is None:
            raise NothingToDo(
                "this node is not in a cluster and has no certificate authority: `dwd token create` creates a cluster"
            )
        record = self.metadata.state.ca_rotation()
        if record is not None and record.stage.is_in_progress:
            stage = _STAGES[record.stage]
            raise NothingToDo(
                f"a CA rotation is already in progress, at stage {stage}: `dwd ca status` shows what it is waiting for"
            )
        present = self._present()
        statuses = await self._query_statuses(present)
        rotation = self._rotation(record)
        self._check_ready(find_pending_nodes(rotation, present, statuses))
        if not dry_run:
            await self._begin(present, _NO_RECORD if record is None else record.changed)
        return self._report(present, await self._query_statuses(present), dry_run=dry_run)

    def _check_ready(self, blockers: Sequence[RotationBlocker]) -> None:
        """Raise NodesUnavailable if any node is not ready."""
        reasons = [self._describe_blocker(blocker) for blocker in blockers]
        if reasons:
            raise NodesUnavailable(f"every node must take part: {'; '.join(reasons)}; nothing has changed")

    async def _begin(self, present: Sequence[NodeRecord], seen: LogIndex) -> None:
        own = self.listening.own_authority
        old = self.listening.issuer.ca
        new, key = await own.make()
        failures: list[RotationBlocker] = []
        async with trio.open_nursery() as nursery:
            for node in present:
                if not node.witness:
                    nursery.start_soon(self._send_ca, node.id, new, key, failures)
        self._check_ready(failures)
        nodes = tuple(node.id for node in present)
        try:
            await self.metadata.perform(BeginRotation(old, new, nodes, seen))
        except NamespaceRefusal as refusal:
            if refusal.number not in {errno.ESTALE, errno.EALREADY}:
                raise
            raise Overloaded("a node has joined or the leader has changed: try again") from refusal
        await self.metadata.barrier()
        _log.info("CA rotation started: both CAs are trusted until every node has a new certificate")

    async def status(self) -> AuthorityReport:
        """Report the signing CA and the rotation's progress. Raises NothingToDo outside a cluster."""
        if self.listening.address is None:
            raise NothingToDo(
                "this node is not in a cluster and has no certificate authority: `dwd token create` creates a cluster"
            )
        present = self._present()
        return self._report(present, await self._query_statuses(present), dry_run=False)

    # ---- leader task ----

    async def run(self) -> None:
        """Advance rotations until cancelled at the end of this node's leadership."""
        backoff = Backoff(_POLL_S_MIN, _POLL_S_MAX)
        stage: RotationStage | None = None

        async def step() -> None:
            nonlocal stage
            changed, record = self._changed, self.metadata.state.ca_rotation()
            if record is None or not record.stage.is_in_progress:
                self._blockers, self._unaware_regions, stage = (), (), None
                await changed.wait()
                return
            if record.stage is not stage:
                stage, self._waited_since = record.stage, trio.current_time()
                backoff.reset()
            with Attempt("ca-rotation-step"):
                await self._step(record)
            with trio.move_on_after(backoff.next_s()):
                await changed.wait()

        await run_loop("ca-rotation", step)

    async def _step(self, record: CaRotationRecord) -> None:
        present = self._present()
        self._blockers = find_pending_nodes(self._rotation(record), present, await self._query_statuses(present))
        self._unaware_regions = tuple(self.unaware()) if record.stage is RotationStage.TRUST else ()
        if not (self._blockers or self._unaware_regions):
            if self.metadata.state.partitions.spans_groups:
                await trio.sleep(_GROUPS_S)
            try:
                await self.metadata.perform(AdvanceRotation(NEXT[record.stage], record.changed))
            except NamespaceRefusal as refusal:
                _log.info("the CA rotation was advanced by another node: %s", refusal)
            else:
                _log.info("CA rotation: stage %s is complete", _STAGES[record.stage])
            return
        key = await self.listening.own_authority.key_of(record.new)
        without_key = [blocker.node for blocker in self._blockers if blocker.wants_key]
        if key:
            async with trio.open_nursery() as nursery:
                for node in without_key:
                    nursery.start_soon(self._send_ca, node, record.new, key, [])

    def problems(self) -> Sequence[str]:
        """Describe the nodes and regions that have blocked a rotation for a while. Only the leader knows."""
        blockers = self._blockers or self._unaware_regions
        if not blockers or trio.current_time() - self._waited_since < _BLOCKED_WARNING_S:
            return ()
        regions = (f"region {name} has not received the new CA yet" for name in self._unaware_regions)
        return [*(self._describe_blocker(blocker) for blocker in self._blockers), *regions]

    # ---- helpers ----

    def _present(self) -> Sequence[NodeRecord]:
        return [node for node in self.metadata.state.nodes() if node.is_present]

    def _rotation(self, record: CaRotationRecord | None) -> Rotation:
        """Return the recorded rotation. Without a record, return a completed rotation to the original CA."""
        own = self.listening.own_authority
        if record is None:
            first = self.listening.issuer.fingerprint
            return Rotation(RotationStage.SETTLED, first, first)
        return Rotation(record.stage, own.fingerprint(record.old), own.fingerprint(record.new))

    async def _query_statuses(self, present: Sequence[NodeRecord]) -> dict[NodeId, CaStatusResult]:
        """Query all nodes concurrently for their CA status."""
        statuses: dict[NodeId, CaStatusResult] = {}
        async with trio.open_nursery() as nursery:
            for node in present:
                nursery.start_soon(self._query_status, node.id, statuses)
        return statuses

    async def _query_status(self, node: NodeId, statuses: dict[NodeId, CaStatusResult]) -> None:
        try:
            if node == self.group.node_id:
                statuses[node] = await self.listening.own_authority.status()
                return
            reply, _ = await self.request(node, AskAuthority(), _REPLY_TIMEOUT_S)
            if not isinstance(reply, CaStatusReply):
                raise BadRequest(f"unexpected reply {type(reply).__name__}")
            statuses[node] = reply
        except DwError as failure:
            statuses[node] = str(failure)

    async def _send_ca(self, node: NodeId, certificate: bytes, key: bytes, failures: list[RotationBlocker]) -> None:
        """Send the new CA's certificate and key to a node."""
        try:
            if node != self.group.node_id:
                reply, _ = await self.request(node, TakeAuthority(certificate, key), _REPLY_TIMEOUT_S)
                if not isinstance(reply, PeerDone):
                    raise BadRequest(f"unexpected reply {type(reply).__name__}")
        except DwError as failure:
            failures.append(RotationBlocker(node, f"could not be sent the new CA: {failure}"))

    def _describe_blocker(self, blocker: RotationBlocker) -> str:
        record = self.metadata.state.find_node(blocker.node)
        return f"node {blocker.node if record is None else record.name} {blocker.why}"

    def _report(
        self, present: Sequence[NodeRecord], statuses: dict[NodeId, CaStatusResult], *, dry_run: bool
    ) -> AuthorityReport:
        record = self.metadata.state.ca_rotation()
        rotation = self._rotation(record)
        reasons = {blocker.node: blocker.why for blocker in find_pending_nodes(rotation, present, statuses)}
        in_progress = rotation.stage.is_in_progress
        signer = rotation.old if rotation.stage is RotationStage.TRUST else rotation.new
        other = {RotationStage.TRUST: rotation.new, RotationStage.ISSUE: rotation.old}.get(rotation.stage, b"")
        return AuthorityReport(
            stage=_STAGES[rotation.stage],
            authority=signer.hex(),
            other=other.hex(),
            begun=None if record is None else record.started // NS_PER_S,
            since=None if record is None else record.since // NS_PER_S,
            nodes=tuple(
                AuthorityNodeRow(
                    id=node.id, name=node.name, done=node.id not in reasons, waits=reasons.get(node.id, "")
                )
                for node in present
            ),
            under_way=in_progress,
            dry_run=dry_run,
        )
