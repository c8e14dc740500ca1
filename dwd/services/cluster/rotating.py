"""The change of a cluster's authority, as an operator asks for it and the node that leads carries it out.

Rules: what can be refused is refused before anything changes. It begins when every node has the new authority's key,
by a call and never by the log, so whoever leads can go on and the death of no node loses it; it begins in the term in
which that was handed out, or never, for another leader may have handed out another since. A stage is over when every
node that is present says so; who is away holds it up, and is named; who is removed does not count any more. The new
authority signs when all other regions know it, too. A witness takes part in every stage, and is given no key.
"""

import errno
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

import attrs
import trio

from dwd.model.authority import RotationStage
from dwd.model.errors import BadRequest, DwError, NamespaceRefusal, NodesAway, NothingToDo, Overloaded
from dwd.model.ids import LogIndex, NodeId
from dwd.model.units import NS_PER_S
from dwd.namespace.commands import AdvanceRotation, BeginRotation
from dwd.namespace.records import AuthorityRecord, NodeRecord
from dwd.services.cluster.cluster_ports import Listening, RaftGroup
from dwd.services.cluster.rotation_plan import NEXT, Answer, Lacking, Rotation, find_lacking
from dwd.services.consensus.lead import Lead, under
from dwd.services.metadata.metadata import Metadata
from dwd.wire.peer_messages import (
    AskAuthority,
    AuthorityStanding,
    PeerDone,
    PeerReply,
    PeerRequest,
    TakeAuthority,
)
from dwd.wire.reports_authority import AuthorityNodeRow, AuthorityReport, StageName

_log = logging.getLogger("dwd")
_ANSWER_S_MAX: Final = 5.0
_LOOK_S_MIN: Final = 0.2  # while nodes follow, which takes them some tenths of a second
_LOOK_S_MAX: Final = 5.0  # while one is away
_WAITS_S: Final = 60.0  # before it is a finding
_NOBODY: Final = LogIndex(0)
_STAGES: Final[dict[RotationStage, StageName]] = {
    RotationStage.TRUST: "trust",
    RotationStage.ISSUE: "issue",
    RotationStage.SETTLED: "settled",
}

Ask = Callable[[NodeId, PeerRequest, float], Awaitable[tuple[PeerReply, bytes]]]


@attrs.define(eq=False)
class Rotating:
    """On every node; only the leader's answers count, and only it runs."""

    group: RaftGroup
    metadata: Metadata
    listening: Listening
    ask: Ask  # another node
    unaware: Callable[[], Iterable[str]] = tuple  # regions that do not know all authorities that count here
    _one_at_a_time: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _changed: trio.Event = attrs.field(factory=trio.Event, init=False)
    _lacking: Sequence[Lacking] = attrs.field(default=(), init=False)
    _unaware: Sequence[str] = attrs.field(default=(), init=False)
    _waited_since: float = attrs.field(default=0.0, init=False)

    def changed(self) -> None:
        """The authority's record says something else, or that of a node."""
        changed, self._changed = self._changed, trio.Event()
        changed.set()

    # ---- what an operator asks ----

    async def rotate(self, *, dry_run: bool) -> AuthorityReport:
        """Begin to have another authority sign; whoever leads finishes it.

        Raises:
            NothingToDo: this node is in no cluster, or another rotation is under way.
            NodesAway: one cannot be asked, cannot take part, or is still at the last rotation: nothing has changed.
            Overloaded: something changed meanwhile; nothing else has.
        """
        group, term = self.group, self.group.term
        with under(Lead(term, lambda: group.leads and group.term == term)):
            async with self._one_at_a_time:
                return await self._rotate(dry_run=dry_run)

    async def _rotate(self, *, dry_run: bool) -> AuthorityReport:
        if self.listening.address is None:
            raise NothingToDo("this node is in no cluster, and has no authority: `dwd token create` begins one")
        record = self.metadata.state.authority()
        if record is not None and record.stage.is_under_way:
            stage = _STAGES[record.stage]
            raise NothingToDo(f"the authority is being changed, at stage {stage}: `dwd ca status` says who is awaited")
        present = self._present()
        answers = await self._answers(present)
        rotation = self._rotation(record)
        self._check_ready(find_lacking(rotation, present, answers))
        if not dry_run:
            await self._begin(present, _NOBODY if record is None else record.changed)
        return self._report(present, await self._answers(present), dry_run=dry_run)

    def _check_ready(self, lacking: Sequence[Lacking]) -> None:
        """Raises NodesAway."""
        reasons = [self._text(one) for one in lacking]
        if reasons:
            raise NodesAway(f"every node must take part: {'; '.join(reasons)}; nothing has changed")

    async def _begin(self, present: Sequence[NodeRecord], seen: LogIndex) -> None:
        own = self.listening.own_authority
        old = self.listening.issuer.ca
        new, key = await own.make()
        failures: list[Lacking] = []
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
            raise Overloaded("a node has joined, or another node leads now: ask again") from refusal
        await self.metadata.barrier()
        _log.info("the authority of the cluster is changed: certificates of both count until every node has a new one")

    async def status(self) -> AuthorityReport:
        """Which authority signs, and how its change stands. Raises NothingToDo: this node is in no cluster."""
        if self.listening.address is None:
            raise NothingToDo("this node is in no cluster, and has no authority: `dwd token create` begins one")
        present = self._present()
        return self._report(present, await self._answers(present), dry_run=False)

    # ---- what the leader does ----

    async def run(self) -> None:
        """Until cancelled: this node leads no more."""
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
                _log.warning("the change of the authority cannot go on now: %s", failure)
            with trio.move_on_after(wait):
                await changed.wait()
            wait = min(2 * wait, _LOOK_S_MAX)

    async def _step(self, record: AuthorityRecord) -> None:
        present = self._present()
        self._lacking = find_lacking(self._rotation(record), present, await self._answers(present))
        self._unaware = tuple(self.unaware()) if record.stage is RotationStage.TRUST else ()
        if not (self._lacking or self._unaware):
            try:
                await self.metadata.perform(AdvanceRotation(NEXT[record.stage], record.changed))
            except NamespaceRefusal as refusal:
                _log.info("the change of the authority has gone on without this node: %s", refusal)
            else:
                _log.info("the change of the authority: stage %s is over", _STAGES[record.stage])
            return
        key = await self.listening.own_authority.key_of(record.new)
        wanting = [one.node for one in self._lacking if one.wants_key]
        if key:
            async with trio.open_nursery() as nursery:
                for node in wanting:
                    nursery.start_soon(self._hand, node, record.new, key, [])

    def problems(self) -> Sequence[str]:
        """Who has held a rotation up for a while. Only the leader knows."""
        waits = self._lacking or self._unaware
        if not waits or trio.current_time() - self._waited_since < _WAITS_S:
            return ()
        regions = (f"region {name} has not heard of the new authority yet" for name in self._unaware)
        return [*(self._text(one) for one in self._lacking), *regions]

    # ---- what they share ----

    def _present(self) -> Sequence[NodeRecord]:
        return [node for node in self.metadata.state.nodes() if node.is_present]

    def _rotation(self, record: AuthorityRecord | None) -> Rotation:
        """As the record says; of a cluster that still has its first authority, as if it had been changed to that."""
        own = self.listening.own_authority
        if record is None:
            first = self.listening.issuer.fingerprint
            return Rotation(RotationStage.SETTLED, first, first)
        return Rotation(record.stage, own.fingerprint(record.old), own.fingerprint(record.new))

    async def _answers(self, present: Sequence[NodeRecord]) -> dict[NodeId, Answer]:
        """What each node says of itself, all asked at once."""
        answers: dict[NodeId, Answer] = {}
        async with trio.open_nursery() as nursery:
            for node in present:
                nursery.start_soon(self._ask_one, node.id, answers)
        return answers

    async def _ask_one(self, node: NodeId, answers: dict[NodeId, Answer]) -> None:
        try:
            if node == self.group.node_id:
                answers[node] = await self.listening.own_authority.standing()
                return
            reply, _ = await self.ask(node, AskAuthority(), _ANSWER_S_MAX)
            if not isinstance(reply, AuthorityStanding):
                raise BadRequest(f"it answers {type(reply).__name__}")
            answers[node] = reply
        except DwError as failure:
            answers[node] = str(failure)

    async def _hand(self, node: NodeId, certificate: bytes, key: bytes, failures: list[Lacking]) -> None:
        """Have a node keep the new authority."""
        try:
            if node != self.group.node_id:
                reply, _ = await self.ask(node, TakeAuthority(certificate, key), _ANSWER_S_MAX)
                if not isinstance(reply, PeerDone):
                    raise BadRequest(f"it answers {type(reply).__name__}")
        except DwError as failure:
            failures.append(Lacking(node, f"could not be given the new authority: {failure}"))

    def _text(self, lacking: Lacking) -> str:
        record = self.metadata.state.find_node(lacking.node)
        return f"node {lacking.node if record is None else record.name} {lacking.why}"

    def _report(
        self, present: Sequence[NodeRecord], answers: dict[NodeId, Answer], *, dry_run: bool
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
