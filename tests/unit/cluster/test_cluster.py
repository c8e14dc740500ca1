"""Tokens and joining: who may come in, and what is said to who may not."""

from typing import cast

import pytest
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.cluster.cluster import TOKEN_S_MAX, Cluster
from dwd.codec.join_token import SECRET_BYTES, decode_token, token_hash
from dwd.codec.node_settings import NodeSettings
from dwd.metadata.metadata import Metadata
from dwd.model.ca import RotationStage
from dwd.model.cluster import NodeAdminState
from dwd.model.errors import (
    BadConfig,
    BadRequest,
    BadToken,
    NamespaceRefusal,
    NameTaken,
    NotAMember,
    NotPermitted,
    Overloaded,
    ProtocolMismatch,
)
from dwd.model.ids import LogIndex
from dwd.model.limits import NODES_MAX, TOKENS_MAX
from dwd.model.units import NS_PER_S
from dwd.statemachine.schema.commands import (
    AdvanceRotation,
    BeginRotation,
    Command,
    Operation,
    PutToken,
    RaiseVersion,
    UseToken,
)
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.wire.peer_messages import JoinAccepted, JoinRequest
from tests.unit.fixtures.cluster_group import IDENTITY, ONE, TWO, VOLUME, FakeListening, node
from tests.unit.fixtures.fakes import DirectMetadata
from tests.unit.statemachine.volume import Volume

SETTINGS = NodeSettings("a", "0.0.0.0:1", "a:1", "eu", "z", "r1", witness=False)


class RefusingMetadata(DirectMetadata):
    """As Metadata, refusals included."""

    def __init__(self, volume: Volume) -> None:
        super().__init__(volume)
        self.performed: list[Operation] = []
        self.before_use: list[Operation] = []  # what others did just before a token is used
        self.coming: list[Operation] = []  # what the leader has, and this node has not

    async def perform(self, operation: Operation, then: object = None) -> Done:
        """Apply."""
        self.performed.append(operation)
        while self.before_use and isinstance(operation, UseToken):
            self._volume.do(self.before_use.pop(0))
        outcome = self._volume.outcome(operation)
        if isinstance(outcome, Refused):
            raise NamespaceRefusal(outcome.number)
        return outcome

    async def barrier(self) -> None:
        """All is durable."""

    async def refresh(self) -> None:
        """Apply what the leader has."""
        while self.coming:
            self._volume.do(self.coming.pop(0))


class Clock:
    """The time of the volume's log."""

    def __init__(self, volume: Volume) -> None:
        self._volume = volume

    def now_ns(self) -> int:
        """As the commands have it."""
        return self._volume.now


class Scene:
    """The first node of a cluster."""

    def __init__(self, address: str | None = "a:1") -> None:
        self.volume = Volume()
        self.listening = FakeListening(address)
        self.metadata = RefusingMetadata(self.volume)
        self.cluster = Cluster(IDENTITY, cast("Metadata", self.metadata), Clock(self.volume), self.listening)

    async def secret(self, expires: float = 60.0) -> bytes:
        """Of a new token."""
        return decode_token((await self.cluster.create_token("", expires)).token).secret

    async def join(self, secret: bytes, name: str = "b", **fields: object) -> JoinAccepted:
        """A node asks."""
        request = JoinRequest(secret, b"csr", name, f"{name}:1", "eu", "z", "r1", witness=False)
        return await self.cluster.join(replace(request, **fields))


async def test_token_pins_the_cluster() -> None:
    """It says which volume, by which authority, and where; the state does not have its secret."""
    scene = Scene()
    await scene.cluster.announce(SETTINGS)
    for number in range(2, 12):
        scene.volume.do(node(number, witness=number == 4))
    report = await scene.cluster.create_token("", 60.0)
    token = decode_token(report.token)
    assert (token.volume, token.fingerprint, report.address, report.began_to_listen) == (
        VOLUME,
        b"f" * 32,
        "a:1",
        False,
    )
    assert token.addresses == ("a:1", *(f"h{number}:1" for number in (2, 3, 5, 6, 7, 8, 9)))
    assert not any(token.secret in key + value for key, value in scene.volume.rows().items())
    assert report.expires == scene.volume.now // NS_PER_S + 60


@pytest.mark.parametrize("off_s", [-7200, 7200])
async def test_a_token_lasts_by_the_clock_of_the_leader(off_s: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """By that it is judged, whatever the node that was asked takes the time to be."""
    scene = Scene()
    await scene.cluster.announce(SETTINGS)
    monkeypatch.setattr(scene.cluster.clock, "now_ns", lambda: scene.volume.now + off_s * NS_PER_S)
    report = await scene.cluster.create_token("", 60.0)
    assert report.expires == scene.volume.now // NS_PER_S + 60
    assert (await scene.join(decode_token(report.token).secret)).node == TWO


async def test_a_clock_that_is_behind_prolongs_no_token(autojump_clock: MockClock) -> None:
    """The time of the log stands here. Who has used its token in time may ask again later."""
    scene = Scene()
    await scene.cluster.announce(SETTINGS)
    used, unused = await scene.secret(60), await scene.secret(60)
    for operation in scene.metadata.performed:
        scene.cluster.lives.applied(Command(scene.volume.now, operation), Done())
    autojump_clock.jump(59)
    accepted = await scene.join(used)
    autojump_clock.jump(2)
    assert await scene.join(used) == accepted
    with pytest.raises(BadToken, match="has expired"):
        await scene.join(unused, "c")


async def test_joining() -> None:
    """The node gets its id, its certificate, and all that it must know; a witness does not get the authority's key."""
    scene = Scene()
    await scene.cluster.announce(SETTINGS)
    accepted = await scene.join(await scene.secret())
    assert accepted == JoinAccepted(
        *(TWO, VOLUME, IDENTITY.created, IDENTITY.protection, b"node 2, csr", b"ca", b"ca key"),
        ((ONE, "a:1"), (TWO, "b:1")),
    )
    witness = await scene.join(await scene.secret(), "w", witness=True)
    assert witness.authority_key == b""
    found = scene.volume.state.find_node(witness.node)
    assert found is not None
    assert found.witness


async def test_witnesses_stay_fewer_than_full_nodes() -> None:
    """One that would not be taken into the group is refused, and keeps its token; one that asks again is not."""
    scene = Scene()
    await scene.cluster.announce(SETTINGS)
    secret = await scene.secret()
    with pytest.raises(BadConfig, match="would have 1 and 1: join a full node first"):
        await scene.join(secret, "w", witness=True)
    scene.metadata.coming.append(node(2))  # only the leader knows of it yet
    assert await scene.join(secret, "w", witness=True) == await scene.join(secret, "w", witness=True)
    with pytest.raises(BadConfig, match="would have 2 and 2"):
        await scene.join(await scene.secret(), "v", witness=True)


async def test_a_third_witness_is_refused() -> None:
    """Three of five voters would be a majority."""
    scene = Scene()
    await scene.cluster.announce(SETTINGS)
    for number in range(2, 8):
        scene.volume.do(node(number, witness=number > 5))
    with pytest.raises(BadConfig, match="at most 2 can be witnesses"):
        await scene.join(await scene.secret(), "w", witness=True)


async def test_an_older_node_is_refused_once_finalizing_has_begun() -> None:
    """Its token is not spent."""
    scene = Scene()
    await scene.cluster.announce(SETTINGS)
    secret = await scene.secret()
    scene.cluster.prepared = lambda: 2
    with pytest.raises(ProtocolMismatch, match="requires version 2"):
        await scene.join(secret)
    assert (await scene.join(secret, "c", supports=2)).version == 1


async def test_an_older_node_that_races_with_finalizing_gets_no_certificate() -> None:
    """It can repeat the join once it is upgraded."""
    scene = Scene()
    await scene.cluster.announce(SETTINGS)
    secret = await scene.secret()
    scene.metadata.before_use.append(RaiseVersion(2))
    with pytest.raises(ProtocolMismatch):
        await scene.join(secret)
    accepted = await scene.join(secret, supports=2)
    assert (accepted.node, accepted.version) == (TWO, 2)


async def test_witness_takes_nobody_in() -> None:
    """It has no authority: it says so before the token is used, and is not named in one."""
    scene = Scene()
    await scene.cluster.announce(replace(SETTINGS, witness=True))
    scene.volume.do(node(2))
    token = decode_token((await scene.cluster.create_token("", 60.0)).token)
    assert token.addresses == ("h2:1",)
    scene.listening.issuer.ca_key = b""
    with pytest.raises(NotPermitted, match="witness"):
        await scene.join(token.secret)
    scene.listening.issuer.ca_key = b"key"
    assert (await scene.join(token.secret)).node == 3


async def test_answer_that_was_lost() -> None:
    """The same key gets the same id again, and one that is no longer its own does not."""
    scene = Scene()
    await scene.cluster.announce(SETTINGS)
    secret = await scene.secret()
    first = await scene.join(secret)
    assert await scene.join(secret) == first
    with pytest.raises(BadToken, match="already been used"):
        await scene.join(secret, csr=b"another key")
    with pytest.raises(BadToken, match="already been used"):
        await scene.join(secret, "c")


async def test_tokens_that_do_not_count() -> None:
    """One of another cluster, one that expired: each refusal says what it is."""
    scene = Scene()
    await scene.cluster.announce(SETTINGS)
    with pytest.raises(BadToken, match="no such token"):
        await scene.join(b"x" * 32)
    secret = await scene.secret(expires=1e-6)
    scene.volume.outcome(node(9))
    with pytest.raises(BadToken, match="expired"):
        await scene.join(secret)
    with pytest.raises(BadRequest, match="32 bytes"):
        await scene.join(b"short")


async def test_tokens_are_void_while_the_authority_is_changed() -> None:
    """Those of before for good; none is made; each refusal says why, also of a node that has not heard of it yet."""
    scene = Scene()
    await scene.cluster.announce(SETTINGS)
    secret = await scene.secret()
    begin = BeginRotation(b"ca", b"new", (ONE,), LogIndex(0))
    scene.metadata.before_use.append(begin)
    with pytest.raises(BadToken, match="CA rotation is in progress"):
        await scene.join(secret)
    with pytest.raises(BadToken, match="CA rotation is in progress"):
        await scene.join(secret)
    with pytest.raises(Overloaded, match="CA rotation is in progress"):
        await scene.secret()
    for stage in (RotationStage.ISSUE, RotationStage.SETTLED):
        record = scene.volume.state.authority()
        assert record is not None
        scene.volume.do(AdvanceRotation(stage, record.changed))
    with pytest.raises(BadToken, match="invalidated by a CA rotation"):
        await scene.join(secret)
    assert (await scene.join(await scene.secret())).node == TWO


async def test_a_guess_at_a_secret_is_not_logged() -> None:
    """But a token that another node made a moment ago is found."""
    scene = Scene()
    await scene.cluster.announce(SETTINGS)
    scene.metadata.performed.clear()
    with pytest.raises(BadToken, match="no such token"):
        await scene.join(b"x" * SECRET_BYTES)
    assert scene.metadata.performed == []
    scene.metadata.coming.append(PutToken(token_hash(b"x" * SECRET_BYTES), scene.volume.now + 60 * NS_PER_S))
    assert (await scene.join(b"x" * SECRET_BYTES)).node == TWO


async def test_two_nodes_with_one_name() -> None:
    """The second is refused, and its token is still good; so is one that wants to be called so from now on."""
    scene = Scene()
    await scene.cluster.announce(SETTINGS)
    secret = await scene.secret()
    with pytest.raises(NameTaken, match="'a'"):
        await scene.join(secret, "a")
    await scene.join(secret, "b")
    with pytest.raises(NameTaken, match="'b'"):
        await scene.cluster.announce(replace(SETTINGS, name="b"))


@pytest.mark.parametrize(
    ("fields", "says"),
    [
        ({"name": "a/b"}, "node name"),
        ({"address": "nowhere"}, "HOST:PORT"),
        ({"address": "0.0.0.0:7420"}, "other nodes cannot connect to"),
        ({"rack": "r/1"}, "rack"),
        ({"zone": ""}, "zone"),
    ],
)
async def test_what_a_joiner_may_not_say(fields: dict[str, object], says: str) -> None:
    """It is checked before it is logged, and the token is still good."""
    scene = Scene()
    await scene.cluster.announce(SETTINGS)
    secret = await scene.secret()
    with pytest.raises(BadConfig, match=says):
        await scene.join(secret, **fields)  # type: ignore[arg-type]
    assert (await scene.join(secret)).node == TWO


async def test_bounds() -> None:
    """Neither nodes nor tokens without end."""
    scene = Scene()
    for number in range(1, NODES_MAX + 1):
        scene.volume.do(node(number))
    secret = await scene.secret()
    with pytest.raises(Overloaded, match="nodes"):
        await scene.join(secret)
    for _ in range(TOKENS_MAX - 1):
        await scene.secret()
    with pytest.raises(Overloaded, match="tokens"):
        await scene.secret()


async def test_node_that_never_listened() -> None:
    """The first token has it listen, where it is said or where there is room; then it stays there."""
    scene = Scene(address=None)
    report = await scene.cluster.create_token("h:9", 60.0)
    assert (report.address, report.began_to_listen) == ("h:9", True)
    assert (await scene.cluster.create_token("h:9", 60.0)).began_to_listen is False
    with pytest.raises(BadConfig, match="already listens on h:9"):
        await scene.cluster.create_token("h:10", 60.0)
    assert (await Scene(address=None).cluster.create_token("", 60.0)).address == "chosen:7420"
    with pytest.raises(BadConfig, match="taken"):
        await Scene(address=None).cluster.create_token("taken:1", 60.0)
    with pytest.raises(BadConfig, match="HOST:PORT"):
        await Scene(address=None).cluster.create_token("taken", 60.0)


@pytest.mark.parametrize("expires", [0.0, -1.0, TOKEN_S_MAX + 1, float("nan")])
async def test_how_long_a_token_is_good(expires: float) -> None:
    """Some time, but not for ever."""
    with pytest.raises(BadConfig, match="lifetime must be"):
        await Scene().cluster.create_token("", expires)


async def test_announcing() -> None:
    """A node's record says what its settings say, without a command where it does already; its standing stays."""
    scene = Scene()
    await scene.cluster.announce(SETTINGS)
    logged = len(scene.volume.log)
    await scene.cluster.announce(SETTINGS)
    assert len(scene.volume.log) == logged
    scene.volume.do(replace(node(1, NodeAdminState.DRAINING), name="a"))
    await scene.cluster.announce(replace(SETTINGS, address="elsewhere:1"))
    found = scene.volume.state.find_node(ONE)
    assert found is not None
    assert (found.address, found.rack, found.standing) == ("elsewhere:1", "r1", NodeAdminState.DRAINING)
    assert scene.cluster.addresses() == {ONE: "elsewhere:1"}


async def test_removed_node() -> None:
    """It is not to be talked to, and does not come back under its id."""
    scene = Scene()
    await scene.cluster.announce(SETTINGS)
    assert scene.cluster.addresses()
    scene.volume.do(replace(node(1, NodeAdminState.REMOVED), name="a"))
    assert scene.cluster.addresses() == {}
    with pytest.raises(NotAMember, match="removed"):
        await scene.cluster.announce(SETTINGS)
