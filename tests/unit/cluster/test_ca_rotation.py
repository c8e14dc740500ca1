"""The change of the authority as an operator asks for it: what is refused, what is begun, who is awaited."""

import errno
from collections.abc import Callable
from typing import cast

import pytest
import trio
from msgspec.structs import replace

from dwd.cluster import ca_rotation
from dwd.cluster.ca_rotation import CaRotator
from dwd.cluster.rotation_plan import RotationStep
from dwd.consensus.leader_term import deciding_term
from dwd.metadata.metadata import Metadata
from dwd.model.ca import RotationStage
from dwd.model.cluster import NodeAdminState
from dwd.model.errors import (
    BadRequest,
    CorruptIdentity,
    NodesUnavailable,
    NothingToDo,
    Overloaded,
    ProtocolMismatch,
    Unreachable,
)
from dwd.model.ids import LogIndex, NodeId
from dwd.raft.configuration import Configuration
from dwd.statemachine.schema.commands import AdvanceRotation, BeginRotation, PutToken
from dwd.wire.peer_messages import (
    AskAuthority,
    CaStatusReply,
    PeerDone,
    PeerReply,
    PeerRequest,
    StateHash,
    TakeAuthority,
)
from tests.unit.cluster.test_cluster import RefusingMetadata
from tests.unit.fixtures.cluster_group import ONE, TERM, THREE, TWO, FakeGroup, FakeListening, node
from tests.unit.statemachine.volume import Volume

OLD, NEW = b"f" * 32, b"new"  # by their fingerprints; FakeIssuer's is the first
SETTLED = CaStatusReply((OLD,), OLD, (OLD,), current=True)
TRUSTING = CaStatusReply((OLD, NEW), OLD, (OLD, NEW), current=True)
SHOWING = CaStatusReply((NEW, OLD), NEW, (NEW,), current=True)


class Own:
    """The leader's."""

    def __init__(self) -> None:
        self.now = SETTLED
        self.key = b"key"
        self.is_readable = True

    def fingerprint(self, certificate: bytes) -> bytes:
        """The first authority is called ca."""
        if not self.is_readable:
            raise CorruptIdentity("a certificate cannot be read")
        return OLD if certificate == b"ca" else certificate

    async def standing(self) -> CaStatusReply:
        """As the test says."""
        return self.now

    async def make(self) -> tuple[bytes, bytes]:
        """The new one."""
        return NEW, self.key

    async def key_of(self, certificate: bytes) -> bytes:
        """If it is here."""
        return self.key if certificate == NEW else b""

    async def do(self, step: RotationStep, certificate: bytes) -> None:
        """The leader asks nobody to."""
        raise AssertionError(step)


class ListeningWithAuthority(FakeListening):
    """A node that has one."""

    def __init__(self, address: str | None = "a:1") -> None:
        super().__init__(address)
        self.own = Own()

    @property
    def own_authority(self) -> Own:
        """As the test says."""
        return self.own


class Fencing(RefusingMetadata):
    """Notes in which term each command was decided."""

    def __init__(self, volume: Volume) -> None:
        super().__init__(volume)
        self.terms: list[int] = []
        self.before: Callable[[], object] = lambda: None

    async def perform(self, operation: object, then: object = None) -> object:  # type: ignore[override]
        """Apply."""
        self.terms.append(deciding_term())
        self.before()
        return await super().perform(operation)  # type: ignore[arg-type]


class Scene:
    """Three nodes, of which the first leads."""

    def __init__(self, address: str | None = "a:1") -> None:
        self.volume = Volume()
        for number in (1, 2, 3):
            self.volume.do(node(number))
        self.listening = ListeningWithAuthority(address)
        self.metadata = Fencing(self.volume)
        self.others: dict[NodeId, CaStatusReply | Exception] = {TWO: SETTLED, THREE: SETTLED}
        self.refuses: dict[NodeId, Exception] = {}
        self.taken: list[tuple[NodeId, TakeAuthority]] = []
        group = FakeGroup(Configuration((ONE, TWO, THREE)))
        self.service = CaRotator(group, cast("Metadata", self.metadata), self.listening, self.ask)

    async def ask(self, to: NodeId, request: PeerRequest, _: float) -> tuple[PeerReply, bytes]:
        """As other nodes answer."""
        await trio.lowlevel.checkpoint()
        answer = self.others[to]
        if isinstance(answer, Exception):
            raise answer
        if isinstance(request, TakeAuthority):
            if to in self.refuses:
                raise self.refuses[to]
            self.taken.append((to, request))
            return PeerDone(), b""
        assert request == AskAuthority()
        return answer, b""

    def everybody(self, standing: CaStatusReply) -> None:
        """All stand so."""
        self.listening.own.now = standing
        self.others = dict.fromkeys(self.others, standing)

    def stage(self) -> RotationStage | None:
        """As the record has it."""
        record = self.volume.state.authority()
        return None if record is None else record.stage

    async def look(self) -> None:
        """What the leader does once."""
        record = self.volume.state.authority()
        assert record is not None
        await self.service._step(record)


async def test_it_begins_when_every_node_has_the_key() -> None:
    """In the term in which that was handed out; the key is in no command, and tokens are void."""
    scene = Scene()
    scene.volume.do(PutToken(b"t" * 32, 1 << 62))
    report = await scene.service.rotate(dry_run=False)
    assert sorted(to for to, _ in scene.taken) == [TWO, THREE]
    assert {offer for _, offer in scene.taken} == {TakeAuthority(NEW, b"key")}
    assert scene.metadata.performed == [BeginRotation(b"ca", NEW, (ONE, TWO, THREE), LogIndex(0))]
    assert scene.metadata.terms == [TERM]
    assert not any(b"key" in key + value for key, value in scene.volume.rows().items())
    assert list(scene.volume.state.tokens()) == []
    assert (report.stage, report.under_way, report.authority, report.other) == ("trust", True, OLD.hex(), NEW.hex())


async def test_a_dry_run_changes_nothing() -> None:
    """But says what it would be refused for."""
    scene = Scene()
    before = scene.volume.rows()
    report = await scene.service.rotate(dry_run=True)
    assert (report.dry_run, report.stage, [row.done for row in report.nodes]) == (True, "settled", [True] * 3)
    scene.others[TWO] = Unreachable("gone")
    with pytest.raises(NodesUnavailable):
        await scene.service.rotate(dry_run=True)
    assert (scene.taken, scene.volume.rows()) == ([], before)


@pytest.mark.parametrize(
    ("answer", "says"),
    [
        (Unreachable("node 2 is away"), "node n2 cannot be queried: node 2 is away"),
        (ProtocolMismatch("node 2 speaks protocol version 2; this needs 3"), "speaks protocol version 2"),
        (SHOWING, "node n2 still trusts the old CA"),
        (replace(SETTLED, trusted=(b"x",)), "node n2"),
    ],
)
async def test_every_node_must_be_able_to_follow(answer: CaStatusReply | Exception, says: str) -> None:
    """One that is away, too old, or still at the last rotation is named; nothing was handed out."""
    scene = Scene()
    scene.others[TWO] = answer
    with pytest.raises(NodesUnavailable, match=says):
        await scene.service.rotate(dry_run=False)
    assert (scene.taken, scene.stage()) == ([], None)


async def test_a_node_that_does_not_take_the_key() -> None:
    """The log says nothing then."""
    scene = Scene()
    scene.refuses[THREE] = BadRequest("no room")
    with pytest.raises(NodesUnavailable, match="node n3 could not be sent the new CA: no room"):
        await scene.service.rotate(dry_run=False)
    assert scene.stage() is None


async def test_a_witness_takes_part_and_gets_no_key() -> None:
    """It is waited for like any node."""
    scene = Scene()
    scene.volume.do(node(4, witness=True))
    scene.others[NodeId(4)] = SETTLED
    await scene.service.rotate(dry_run=False)
    scene.everybody(TRUSTING)
    scene.others[NodeId(4)] = replace(SETTLED, holds=())
    await scene.look()
    assert scene.stage() is RotationStage.TRUST
    scene.others[NodeId(4)] = replace(TRUSTING, holds=())
    await scene.look()
    assert scene.stage() is RotationStage.ISSUE
    assert sorted(to for to, _ in scene.taken) == [TWO, THREE]


async def test_a_node_that_is_alone_has_no_authority() -> None:
    """It says what would make one."""
    scene = Scene(address=None)
    with pytest.raises(NothingToDo, match="dwd token create"):
        await scene.service.rotate(dry_run=False)
    with pytest.raises(NothingToDo, match="dwd token create"):
        await scene.service.status()


async def test_asked_twice() -> None:
    """At once, or while it is under way: one is begun."""
    scene = Scene()
    outcomes: list[str] = []

    async def ask() -> None:
        try:
            await scene.service.rotate(dry_run=False)
        except NothingToDo as refusal:
            outcomes.append(str(refusal))
        else:
            outcomes.append("begun")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        nursery.start_soon(ask)
    assert sorted(outcome[:27] for outcome in outcomes) == ["a CA rotation is already in", "begun"]
    assert len(scene.metadata.performed) == 1


async def test_a_node_that_joins_meanwhile_makes_it_void() -> None:
    """It has no key: the record's fence refuses, and the operator asks again."""
    scene = Scene()
    scene.metadata.before = lambda: scene.volume.do(node(4))
    with pytest.raises(Overloaded, match="try again"):
        await scene.service.rotate(dry_run=False)
    assert scene.stage() is None


async def test_stages_are_over_when_all_have_done_their_part() -> None:
    """Not while one has not; the last stage is nobody's to wait for."""
    scene = Scene()
    await scene.service.rotate(dry_run=False)
    await scene.look()
    assert scene.stage() is RotationStage.TRUST
    scene.everybody(TRUSTING)
    scene.others[THREE] = Unreachable("gone")
    await scene.look()
    assert scene.stage() is RotationStage.TRUST
    scene.volume.do(node(3, NodeAdminState.LEAVING))
    await scene.look()
    assert scene.stage() is RotationStage.TRUST
    scene.volume.do(node(3, NodeAdminState.REMOVED))
    await scene.look()
    assert scene.stage() is RotationStage.ISSUE
    scene.everybody(SHOWING)
    await scene.look()
    assert scene.stage() is RotationStage.SETTLED
    report = await scene.service.status()
    assert [(row.name, row.waits) for row in report.nodes] == [
        ("n1", "still trusts the old CA"),
        ("n2", "still trusts the old CA"),
    ]
    assert (report.under_way, report.authority, report.other) == (False, NEW.hex(), "")


async def test_whoever_leads_hands_the_key_to_who_lacks_it() -> None:
    """A folder that was restored may; if the leader lacks it too, it waits."""
    scene = Scene()
    await scene.service.rotate(dry_run=False)
    scene.taken.clear()
    scene.everybody(TRUSTING)
    scene.others[TWO] = replace(TRUSTING, holds=(OLD,))
    await scene.look()
    assert scene.taken == [(TWO, TakeAuthority(NEW, b"key"))]
    scene.listening.own.key = b""
    await scene.look()
    assert (len(scene.taken), scene.stage()) == (1, RotationStage.TRUST)


async def test_another_leader_was_quicker() -> None:
    """What this one decided is too late, and it goes on from what is."""
    scene = Scene()
    await scene.service.rotate(dry_run=False)
    scene.everybody(TRUSTING)
    record = scene.volume.state.authority()
    assert record is not None
    scene.volume.do(AdvanceRotation(RotationStage.ISSUE, record.changed))
    assert scene.volume.refused(AdvanceRotation(RotationStage.ISSUE, record.changed)) == errno.ESTALE
    await scene.service._step(record)
    assert scene.stage() is RotationStage.ISSUE


async def test_who_holds_it_up_is_a_finding(autojump_clock: trio.abc.Clock) -> None:
    """After a minute; and none any more when it goes on. The task goes through all stages unasked."""
    scene = Scene()
    await scene.service.rotate(dry_run=False)
    scene.others[TWO] = Unreachable("gone")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(scene.service.run)
        await trio.sleep(ca_rotation._WAITS_S / 2)
        assert scene.service.problems() == ()
        await trio.sleep(ca_rotation._WAITS_S)
        assert "node n2 cannot be queried: gone" in scene.service.problems()
        scene.everybody(TRUSTING)
        await trio.sleep(ca_rotation._LOOK_S_MAX + 1)
        assert scene.service.problems() == ()
        scene.everybody(SHOWING)
        await trio.sleep(ca_rotation._LOOK_S_MAX + 1)
        assert scene.stage() is RotationStage.SETTLED
        nursery.cancel_scope.cancel()


async def test_a_record_that_nobody_can_read_ends_no_leader(
    autojump_clock: trio.abc.Clock, caplog: pytest.LogCaptureFixture
) -> None:
    """A member that has gone mad may have had it logged: it is said."""
    scene = Scene()
    await scene.service.rotate(dry_run=False)

    scene.listening.own.is_readable = False
    with trio.move_on_after(60):
        await scene.service.run()
    assert "cannot proceed yet: a certificate cannot be read" in caplog.text


async def test_an_answer_of_another_kind() -> None:
    """It counts as none."""
    scene = Scene()

    async def nonsense(*_: object) -> tuple[PeerReply, bytes]:
        return StateHash(b""), b""

    scene.service.ask = nonsense
    with pytest.raises(NodesUnavailable, match="unexpected reply StateHash"):
        await scene.service.rotate(dry_run=False)


async def test_other_regions_must_know_the_new_authority_before_it_signs() -> None:
    """Else they would not take the certificates that it issues. One that has not heard of it is named after a while."""
    scene = Scene()
    await scene.service.rotate(dry_run=False)
    scene.everybody(TRUSTING)
    scene.service.unaware = lambda: ["away"]
    await scene.look()
    assert scene.stage() is RotationStage.TRUST
    scene.service._waited_since = trio.current_time() - 3600
    assert scene.service.problems() == ["region away has not received the new CA yet"]
    scene.service.unaware = tuple
    await scene.look()
    assert scene.stage() is RotationStage.ISSUE
