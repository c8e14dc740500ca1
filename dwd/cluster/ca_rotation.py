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
from dwd.cluster.rotation_plan import NEXT, CaStatusResult, Rotation, RotationBlocker, find_lacking
from dwd.consensus.leader_term import LeaderTerm, under
from dwd.metadata.metadata import Metadata
from dwd.model.ca import RotationStage
from dwd.model.errors import BadRequest, DwError, NamespaceRefusal, NodesUnavailable, NothingToDo, Overloaded
from dwd.model.ids import LogIndex, NodeId
from dwd.model.units import NS_PER_S
from dwd.statemachine.schema.commands import AdvanceRotation, BeginRotation
from dwd.statemachine.schema.records import CaRotationRecord, NodeRecord
from dwd.wire.admin.ca import AuthorityNodeRow, AuthorityReport, StageName
from dwd.wire.peer_messages import AskAuthority, CaStatusReply, PeerDone, PeerReply, PeerRequest, TakeAuthority

_log = logging.getLogger("dwd.cluster")
_ANSWER_S_MAX: Final = 5.0
_LOOK_S_MIN: Final = 0.2  # poll interval while nodes apply a stage, which takes a fraction of a second
_LOOK_S_MAX: Final = 5.0  # poll interval while a node is offline
_GROUPS_S: Final = 2.5  # a node passes new certificates to its group processes within a second
_WAITS_S: Final = 60.0  # a stage blocked for longer is reported as a problem
_NOBODY: Final = LogIndex(0)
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
    ask: CallPeer  # sends a request to another node
    unaware: Callable[[], Iterable[str]] = tuple  # regions that do not know all trusted CAs
    _one_at_a_time: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _changed: trio.Event = attrs.field(factory=trio.Event, init=False)
    _lacking: Sequence[RotationBlocker] = attrs.field(default=(), init=False)
    _unaware: Sequence[str] = attrs.field(default=(), init=False)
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
            async with self._one_at_a_time:
                return await self._rotate(dry_run=dry_run)

    async def _rotate(self, *, dry_run: bool) -> AuthorityReport:
        if self.listening.address is None:
            raise NothingToDo(
                "this node is not in a cluster and has no certificate authority: `dwd token create` creates a cluster"
            )
        record = self.metadata.state.authority()
        if record is not None and record.stage.is_under_way:
            stage = _STAGES[record.stage]
            raise NothingToDo(
                f"a CA rotation is already in progress, at stage {stage}: `dwd ca status` shows what it is waiting for"
            )
        present = self._present()
        answers = await self._answers(present)
        rotation = self._rotation(record)
        self._check_ready(find_lacking(rotation, present, answers))
        if not dry_run:
            await self._begin(present, _NOBODY if record is None else record.changed)
        return self._report(present, await self._answers(present), dry_run=dry_run)

    def _check_ready(self, lacking: Sequence[RotationBlocker]) -> None:
        """Raise NodesUnavailable if any node is not ready."""
        reasons = [self._text(one) for one in lacking]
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
                    nursery.start_soon(self._hand, node.id, new, key, failures)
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
        return self._report(present, await self._answers(present), dry_run=False)

    # ---- leader task ----

    async def run(self) -> None:
        """Advance rotations until cancelled at the end of this node's leadership."""
        wait = _LOOK_S_MIN
        stage: RotationStage | None = None
        while True:
            changed, record = self._changed, self.metadata.state.authority()
            if record is None or not record.stage.is_under_way:
                self._lacking, self._unaware, stage = (), (), None
                await changed.wait()
                continue
            if record.stage is not stage:
                stage, wait, self._waited_since = record.stage, _LOOK_S_MIN, trio.current_time()
            try:
                await self._step(record)
            except DwError as failure:
                _log.warning("the CA rotation cannot proceed yet: %s", failure)
            with trio.move_on_after(wait):
                await changed.wait()
            wait = min(2 * wait, _LOOK_S_MAX)

    async def _step(self, record: CaRotationRecord) -> None:
        present = self._present()
        self._lacking = find_lacking(self._rotation(record), present, await self._answers(present))
        self._unaware = tuple(self.unaware()) if record.stage is RotationStage.TRUST else ()
        if not (self._lacking or self._unaware):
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
        wanting = [one.node for one in self._lacking if one.wants_key]
        if key:
            async with trio.open_nursery() as nursery:
                for node in wanting:
                    nursery.start_soon(self._hand, node, record.new, key, [])

    def problems(self) -> Sequence[str]:
        """Describe the nodes and regions that have blocked a rotation for a while. Only the leader knows."""
        waits = self._lacking or self._unaware
        if not waits or trio.current_time() - self._waited_since < _WAITS_S:
            return ()
        regions = (f"region {name} has not received the new CA yet" for name in self._unaware)
        return [*(self._text(one) for one in self._lacking), *regions]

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

    async def _answers(self, present: Sequence[NodeRecord]) -> dict[NodeId, CaStatusResult]:
        """Query all nodes concurrently for their CA status."""
        answers: dict[NodeId, CaStatusResult] = {}
        async with trio.open_nursery() as nursery:
            for node in present:
                nursery.start_soon(self._ask_one, node.id, answers)
        return answers

    async def _ask_one(self, node: NodeId, answers: dict[NodeId, CaStatusResult]) -> None:
        try:
            if node == self.group.node_id:
                answers[node] = await self.listening.own_authority.standing()
                return
            reply, _ = await self.ask(node, AskAuthority(), _ANSWER_S_MAX)
            if not isinstance(reply, CaStatusReply):
                raise BadRequest(f"unexpected reply {type(reply).__name__}")
            answers[node] = reply
        except DwError as failure:
            answers[node] = str(failure)

    async def _hand(self, node: NodeId, certificate: bytes, key: bytes, failures: list[RotationBlocker]) -> None:
        """Send the new CA's certificate and key to a node."""
        try:
            if node != self.group.node_id:
                reply, _ = await self.ask(node, TakeAuthority(certificate, key), _ANSWER_S_MAX)
                if not isinstance(reply, PeerDone):
                    raise BadRequest(f"unexpected reply {type(reply).__name__}")
        except DwError as failure:
            failures.append(RotationBlocker(node, f"could not be sent the new CA: {failure}"))

    def _text(self, lacking: RotationBlocker) -> str:
        record = self.metadata.state.find_node(lacking.node)
        return f"node {lacking.node if record is None else record.name} {lacking.why}"

    def _report(
        self, present: Sequence[NodeRecord], answers: dict[NodeId, CaStatusResult], *, dry_run: bool
    ) -> AuthorityReport:
        record = self.metadata.state.authority()
        rotation = self._rotation(record)
        lacking = {one.node: one.why for one in find_lacking(rotation, present, answers)}
        is_under_way = rotation.stage.is_under_way
        signs = rotation.old if rotation.stage is RotationStage.TRUST else rotation.new
        other = {RotationStage.TRUST: rotation.new, RotationStage.ISSUE: rotation.old}.get(rotation.stage, b"")
        return AuthorityReport(
            stage=_STAGES[rotation.stage],
            authority=signs.hex(),
            other=other.hex(),
            begun=None if record is None else record.begun // NS_PER_S,
            since=None if record is None else record.since // NS_PER_S,
            nodes=tuple(
                AuthorityNodeRow(
                    id=node.id, name=node.name, done=node.id not in lacking, waits=lacking.get(node.id, "")
                )
                for node in present
            ),
            under_way=is_under_way,
            dry_run=dry_run,
        )
