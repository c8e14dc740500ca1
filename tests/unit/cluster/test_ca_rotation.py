"""CA rotation on the leader: when it is refused, how it starts, and which nodes it waits for."""

import errno
from collections.abc import Callable
from typing import cast

import pytest
import trio
from msgspec.structs import replace

from dwd.cluster import ca_rotation
from dwd.cluster.ca_rotation import CaRotator
from dwd.cluster.rotation_plan import RotationStep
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
from dwd.storage.consensus.leader_term import deciding_term
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.peer_messages import (
    AskAuthority,
    CaStatusReply,
    PeerDone,
    PeerReply,
    PeerRequest,
    StateHash,
    TakeAuthority,
)
from tests.unit.cluster.doubles import RefusingMetadata
from tests.unit.fixtures.cluster_group import ONE, TERM, THREE, TWO, FakeGroup, FakeListening, node
from tests.unit.statemachine.volume import Volume

OLD, NEW = b"f" * 32, b"new"  # CA fingerprints; OLD is FakeIssuer's
SETTLED = CaStatusReply((OLD,), OLD, (OLD,), current=True)
TRUSTING = CaStatusReply((OLD, NEW), OLD, (OLD, NEW), current=True)
PRESENTING = CaStatusReply((NEW, OLD), NEW, (NEW,), current=True)


class FakeLocalCa:
    """The leader's local CA."""

    def __init__(self) -> None:
        self.now = SETTLED
        self.key = b"key"
        self.is_readable = True

    def fingerprint(self, certificate: bytes) -> bytes:
        """Return OLD for the first CA, whose certificate is b"ca"."""
        if not self.is_readable:
            raise CorruptIdentity("a certificate cannot be read")
        return OLD if certificate == b"ca" else certificate

    async def status(self) -> CaStatusReply:
        return self.now

    async def make(self) -> tuple[bytes, bytes]:
        """Return the new CA and its key."""
        return NEW, self.key

    async def key_of(self, certificate: bytes) -> bytes:
        """Return the key of the new CA, or b"" for any other."""
        return self.key if certificate == NEW else b""

    async def do(self, step: RotationStep, certificate: bytes) -> None:
        """Fail: the rotator must not perform a node's rotation steps."""
        raise AssertionError(step)


class ListeningWithCa(FakeListening):
    """A listener that has a local CA."""

    def __init__(self, address: str | None = "a:1") -> None:
        super().__init__(address)
        self.own = FakeLocalCa()

    @property
    def own_authority(self) -> FakeLocalCa:
        return self.own


class TermRecordingMetadata(RefusingMetadata):
    """Metadata that records the term in which each command was decided."""

    def __init__(self, volume: Volume) -> None:
        super().__init__(volume)
        self.terms: list[int] = []
        self.before: Callable[[], object] = lambda: None

    async def perform(self, operation: object, then: object = None) -> object:  # type: ignore[override]
        self.terms.append(deciding_term())
        self.before()
        return await super().perform(operation)  # type: ignore[arg-type]


class Harness:
    """Three nodes; node 1 is the leader."""

    def __init__(self, address: str | None = "a:1") -> None:
        self.volume = Volume()
        for number in (1, 2, 3):
            self.volume.do(node(number))
        self.listening = ListeningWithCa(address)
        self.metadata = TermRecordingMetadata(self.volume)
        self.others: dict[NodeId, CaStatusReply | Exception] = {TWO: SETTLED, THREE: SETTLED}
        self.refuses: dict[NodeId, Exception] = {}
        self.taken: list[tuple[NodeId, TakeAuthority]] = []
        group = FakeGroup(Configuration((ONE, TWO, THREE)))
        self.service = CaRotator(group, cast("Metadata", self.metadata), self.listening, self.request, unaware=tuple)

    async def request(self, to: NodeId, request: PeerRequest, _: float) -> tuple[PeerReply, bytes]:
        """Reply as the peer `to` would."""
        await trio.lowlevel.checkpoint()
        reply = self.others[to]
        if isinstance(reply, Exception):
            raise reply
        if isinstance(request, TakeAuthority):
            if to in self.refuses:
                raise self.refuses[to]
            self.taken.append((to, request))
            return PeerDone(), b""
        assert request == AskAuthority()
        return reply, b""

    def set_all(self, status: CaStatusReply) -> None:
        """Make every node report this CA status."""
        self.listening.own.now = status
        self.others = dict.fromkeys(self.others, status)

    def stage(self) -> RotationStage | None:
        """Return the recorded rotation stage."""
        record = self.volume.state.ca_rotation()
        return None if record is None else record.stage

    async def step(self) -> None:
        """Run one step of the leader's rotation loop."""
        record = self.volume.state.ca_rotation()
        assert record is not None
        await self.service._step(record)


async def test_a_rotation_starts_once_every_node_has_the_key() -> None:
    """It commits in the term in which the key was sent. The key is never logged, and join tokens are revoked."""
    harness = Harness()
    harness.volume.do(PutToken(b"t" * 32, 1 << 62))
    report = await harness.service.rotate(dry_run=False)
    assert sorted(to for to, _ in harness.taken) == [TWO, THREE]
    assert {offer for _, offer in harness.taken} == {TakeAuthority(NEW, b"key")}
    assert harness.metadata.performed == [BeginRotation(b"ca", NEW, (ONE, TWO, THREE), LogIndex(0))]
    assert harness.metadata.terms == [TERM]
    assert not any(b"key" in key + value for key, value in harness.volume.rows().items())
    assert list(harness.volume.state.tokens()) == []
    assert (report.stage, report.under_way, report.authority, report.other) == ("trust", True, OLD.hex(), NEW.hex())


async def test_a_dry_run_changes_nothing() -> None:
    """It still reports why the rotation would be refused."""
    harness = Harness()
    before = harness.volume.rows()
    report = await harness.service.rotate(dry_run=True)
    assert (report.dry_run, report.stage, [row.done for row in report.nodes]) == (True, "settled", [True] * 3)
    harness.others[TWO] = Unreachable("gone")
    with pytest.raises(NodesUnavailable):
        await harness.service.rotate(dry_run=True)
    assert (harness.taken, harness.volume.rows()) == ([], before)


@pytest.mark.parametrize(
    ("reply", "message"),
    [
        (Unreachable("node 2 is away"), "node n2 cannot be queried: node 2 is away"),
        (ProtocolMismatch("node 2 speaks protocol version 2; this needs 3"), "speaks protocol version 2"),
        (PRESENTING, "node n2 still trusts the old CA"),
        (replace(SETTLED, trusted=(b"x",)), "node n2"),
    ],
)
async def test_a_rotation_is_refused_unless_every_node_is_ready(reply: CaStatusReply | Exception, message: str) -> None:
    """The error names a node that is unreachable, too old or still in the previous rotation. No key is sent."""
    harness = Harness()
    harness.others[TWO] = reply
    with pytest.raises(NodesUnavailable, match=message):
        await harness.service.rotate(dry_run=False)
    assert (harness.taken, harness.stage()) == ([], None)


async def test_a_rotation_does_not_start_if_a_node_rejects_the_key() -> None:
    harness = Harness()
    harness.refuses[THREE] = BadRequest("no room")
    with pytest.raises(NodesUnavailable, match="node n3 could not be sent the new CA: no room"):
        await harness.service.rotate(dry_run=False)
    assert harness.stage() is None


async def test_a_witness_joins_the_rotation_but_gets_no_key() -> None:
    """The leader waits for it like for any other node."""
    harness = Harness()
    harness.volume.do(node(4, witness=True))
    harness.others[NodeId(4)] = SETTLED
    await harness.service.rotate(dry_run=False)
    harness.set_all(TRUSTING)
    harness.others[NodeId(4)] = replace(SETTLED, holds=())
    await harness.step()
    assert harness.stage() is RotationStage.TRUST
    harness.others[NodeId(4)] = replace(TRUSTING, holds=())
    await harness.step()
    assert harness.stage() is RotationStage.ISSUE
    assert sorted(to for to, _ in harness.taken) == [TWO, THREE]


async def test_a_standalone_node_has_no_ca_to_rotate() -> None:
    """The error names the command that creates one."""
    harness = Harness(address=None)
    with pytest.raises(NothingToDo, match="dwd token create"):
        await harness.service.rotate(dry_run=False)
    with pytest.raises(NothingToDo, match="dwd token create"):
        await harness.service.status()


async def test_concurrent_requests_start_only_one_rotation() -> None:
    harness = Harness()
    outcomes: list[str] = []

    async def rotate() -> None:
        try:
            await harness.service.rotate(dry_run=False)
        except NothingToDo as refusal:
            outcomes.append(str(refusal))
        else:
            outcomes.append("begun")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(rotate)
        nursery.start_soon(rotate)
    assert sorted(outcome[:27] for outcome in outcomes) == ["a CA rotation is already in", "begun"]
    assert len(harness.metadata.performed) == 1


async def test_a_concurrent_join_aborts_the_rotation() -> None:
    """The new node has no key, so the command is fenced and the operator must retry."""
    harness = Harness()
    harness.metadata.before = lambda: harness.volume.do(node(4))
    with pytest.raises(Overloaded, match="try again"):
        await harness.service.rotate(dry_run=False)
    assert harness.stage() is None


async def test_a_stage_ends_only_when_every_node_has_completed_it() -> None:
    """The leader does not wait for any node in the final stage."""
    harness = Harness()
    await harness.service.rotate(dry_run=False)
    await harness.step()
    assert harness.stage() is RotationStage.TRUST
    harness.set_all(TRUSTING)
    harness.others[THREE] = Unreachable("gone")
    await harness.step()
    assert harness.stage() is RotationStage.TRUST
    harness.volume.do(node(3, NodeAdminState.LEAVING))
    await harness.step()
    assert harness.stage() is RotationStage.TRUST
    harness.volume.do(node(3, NodeAdminState.REMOVED))
    await harness.step()
    assert harness.stage() is RotationStage.ISSUE
    harness.set_all(PRESENTING)
    await harness.step()
    assert harness.stage() is RotationStage.SETTLED
    report = await harness.service.status()
    assert [(row.name, row.waits) for row in report.nodes] == [
        ("n1", "still trusts the old CA"),
        ("n2", "still trusts the old CA"),
    ]
    assert (report.under_way, report.authority, report.other) == (False, NEW.hex(), "")


async def test_the_leader_resends_the_key_to_a_node_that_lacks_it() -> None:
    """A restored data directory may lack the key. If the leader lacks it too, the rotation waits."""
    harness = Harness()
    await harness.service.rotate(dry_run=False)
    harness.taken.clear()
    harness.set_all(TRUSTING)
    harness.others[TWO] = replace(TRUSTING, holds=(OLD,))
    await harness.step()
    assert harness.taken == [(TWO, TakeAuthority(NEW, b"key"))]
    harness.listening.own.key = b""
    await harness.step()
    assert (len(harness.taken), harness.stage()) == (1, RotationStage.TRUST)


async def test_a_step_that_another_leader_already_took_is_ignored() -> None:
    """The stale command is refused, and the leader continues from the current record."""
    harness = Harness()
    await harness.service.rotate(dry_run=False)
    harness.set_all(TRUSTING)
    record = harness.volume.state.ca_rotation()
    assert record is not None
    harness.volume.do(AdvanceRotation(RotationStage.ISSUE, record.changed))
    assert harness.volume.refused(AdvanceRotation(RotationStage.ISSUE, record.changed)) == errno.ESTALE
    await harness.service._step(record)
    assert harness.stage() is RotationStage.ISSUE


async def test_a_node_that_blocks_the_rotation_is_reported(autojump_clock: trio.abc.Clock) -> None:
    """It is reported after a minute, until the rotation resumes. The background task runs all stages."""
    harness = Harness()
    await harness.service.rotate(dry_run=False)
    harness.others[TWO] = Unreachable("gone")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(harness.service.run)
        await trio.sleep(ca_rotation._BLOCKED_WARNING_S / 2)
        assert harness.service.problems() == ()
        await trio.sleep(ca_rotation._BLOCKED_WARNING_S)
        assert "node n2 cannot be queried: gone" in harness.service.problems()
        harness.set_all(TRUSTING)
        await trio.sleep(ca_rotation._POLL_S_MAX + 1)
        assert harness.service.problems() == ()
        harness.set_all(PRESENTING)
        await trio.sleep(ca_rotation._POLL_S_MAX + 1)
        assert harness.stage() is RotationStage.SETTLED
        nursery.cancel_scope.cancel()


async def test_an_unreadable_rotation_record_does_not_crash_the_leader(
    autojump_clock: trio.abc.Clock, caplog: pytest.LogCaptureFixture
) -> None:
    """A faulty member may have committed the record. The failure is logged."""
    harness = Harness()
    await harness.service.rotate(dry_run=False)

    harness.listening.own.is_readable = False
    with trio.move_on_after(60):
        await harness.service.run()
    assert "ca-rotation-step failed (failure 1): a certificate cannot be read" in caplog.text


async def test_an_unexpected_reply_type_counts_as_no_reply() -> None:
    harness = Harness()

    async def wrong_reply(*_: object) -> tuple[PeerReply, bytes]:
        return StateHash(b""), b""

    harness.service.request = wrong_reply
    with pytest.raises(NodesUnavailable, match="unexpected reply StateHash"):
        await harness.service.rotate(dry_run=False)


async def test_other_regions_must_trust_the_new_ca_before_it_signs() -> None:
    """They would reject its certificates otherwise. A region that lacks the CA is reported after a delay."""
    harness = Harness()
    await harness.service.rotate(dry_run=False)
    harness.set_all(TRUSTING)
    harness.service.unaware = lambda: ["away"]
    await harness.step()
    assert harness.stage() is RotationStage.TRUST
    harness.service._waited_since = trio.current_time() - 3600
    assert harness.service.problems() == ["region away has not received the new CA yet"]
    harness.service.unaware = tuple
    await harness.step()
    assert harness.stage() is RotationStage.ISSUE
