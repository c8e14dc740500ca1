"""Join tokens and joining: which nodes are admitted, and the errors that the others get."""

from typing import cast
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.cluster.cluster import TOKEN_S_MAX, Cluster
from dwd.codec.join_token import SECRET_BYTES, decode_token, token_hash
from dwd.model.ca import RotationStage
from dwd.model.cluster import NodeAdminState
from dwd.model.cluster_version import BASELINE
from dwd.model.errors import (
    BadConfig,
    BadRequest,
    BadToken,
    NameTaken,
    NotAMember,
    NotPermitted,
    Overloaded,
    ProtocolMismatch,
)
from dwd.model.ids import LogIndex
from dwd.model.limits import NODES_MAX, TOKENS_MAX
from dwd.model.tiers import NOTHING_CHOSEN
from dwd.model.units import NS_PER_S
from dwd.statemachine.schema.commands import (
    AdvanceRotation,
    BeginRotation,
    Command,
    PutToken,
    RaiseVersion,
)
from dwd.statemachine.schema.outcomes import Done
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.peer_messages import JoinAccepted, JoinRequest
from tests.unit.cluster.doubles import SETTINGS, Clock, RefusingMetadata
from tests.unit.fixtures.cluster_group import IDENTITY, ONE, TWO, VOLUME, FakeListening, node
from tests.unit.statemachine.volume import Volume


class Harness:
    """The first node of a cluster."""

    def __init__(self, address: str | None = "a:1") -> None:
        self.volume = Volume()
        self.listening = FakeListening(address)
        self.metadata = RefusingMetadata(self.volume)
        self.cluster = Cluster(
            IDENTITY,
            cast("Metadata", self.metadata),
            Clock(self.volume),
            self.listening,
            choices=NOTHING_CHOSEN,
            prepared=lambda: BASELINE,
            buckets=Mock(present=None),
            wrapped_key=lambda: None,
        )

    async def secret(self, expires: float = 60.0) -> bytes:
        """Create a token and return its secret."""
        return decode_token((await self.cluster.create_token("", expires)).token).secret

    async def join(self, secret: bytes, name: str = "b", **fields: object) -> JoinAccepted:
        """Send a join request."""
        request = JoinRequest(secret, b"csr", name, f"{name}:1", "eu", "z", "r1", witness=False)
        return await self.cluster.join(replace(request, **fields))


async def test_a_token_identifies_the_volume_ca_and_addresses() -> None:
    """Its secret is not stored in the state."""
    harness = Harness()
    await harness.cluster.announce(SETTINGS)
    for number in range(2, 12):
        harness.volume.do(node(number, witness=number == 4))
    report = await harness.cluster.create_token("", 60.0)
    token = decode_token(report.token)
    assert (token.volume, token.fingerprint, report.address, report.began_to_listen) == (
        VOLUME,
        b"f" * 32,
        "a:1",
        False,
    )
    assert token.addresses == ("a:1", *(f"h{number}:1" for number in (2, 3, 5, 6, 7, 8, 9)))
    assert not any(token.secret in key + value for key, value in harness.volume.rows().items())
    assert report.expires == harness.volume.now // NS_PER_S + 60


@pytest.mark.parametrize("off_s", [-7200, 7200])
async def test_token_expiry_follows_the_leaders_clock(off_s: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The clock of the node that received the request is irrelevant."""
    harness = Harness()
    await harness.cluster.announce(SETTINGS)
    monkeypatch.setattr(harness.cluster.clock, "now_ns", lambda: harness.volume.now + off_s * NS_PER_S)
    report = await harness.cluster.create_token("", 60.0)
    assert report.expires == harness.volume.now // NS_PER_S + 60
    assert (await harness.join(decode_token(report.token).secret)).node == TWO


async def test_a_lagging_clock_does_not_extend_a_token(autojump_clock: MockClock) -> None:
    """The log's time is frozen here. A node that used its token in time may retry after the expiry."""
    harness = Harness()
    await harness.cluster.announce(SETTINGS)
    used, unused = await harness.secret(60), await harness.secret(60)
    for operation in harness.metadata.performed:
        harness.cluster.lives.applied(Command(harness.volume.now, operation), Done())
    autojump_clock.jump(59)
    accepted = await harness.join(used)
    autojump_clock.jump(2)
    assert await harness.join(used) == accepted
    with pytest.raises(BadToken, match="has expired"):
        await harness.join(unused, "c")


async def test_a_joining_node_gets_its_id_certificate_and_peers() -> None:
    """A witness does not get the CA key."""
    harness = Harness()
    await harness.cluster.announce(SETTINGS)
    accepted = await harness.join(await harness.secret())
    assert accepted == JoinAccepted(
        *(TWO, VOLUME, IDENTITY.created, IDENTITY.protection, b"node 2, csr", b"ca", b"ca key"),
        ((ONE, "a:1"), (TWO, "b:1")),
    )
    witness = await harness.join(await harness.secret(), "w", witness=True)
    assert witness.authority_key == b""
    found = harness.volume.state.find_node(witness.node)
    assert found is not None
    assert found.witness


async def test_witnesses_stay_fewer_than_full_nodes() -> None:
    """A refused witness keeps its token, and the retry of an accepted one succeeds."""
    harness = Harness()
    await harness.cluster.announce(SETTINGS)
    secret = await harness.secret()
    with pytest.raises(BadConfig, match="would have 1 and 1: join a full node first"):
        await harness.join(secret, "w", witness=True)
    harness.metadata.coming.append(node(2))  # only the leader has applied it so far
    assert await harness.join(secret, "w", witness=True) == await harness.join(secret, "w", witness=True)
    with pytest.raises(BadConfig, match="would have 2 and 2"):
        await harness.join(await harness.secret(), "v", witness=True)


async def test_a_third_witness_is_refused() -> None:
    """Three of five voters would be a majority."""
    harness = Harness()
    await harness.cluster.announce(SETTINGS)
    for number in range(2, 8):
        harness.volume.do(node(number, witness=number > 5))
    with pytest.raises(BadConfig, match="at most 2 can be witnesses"):
        await harness.join(await harness.secret(), "w", witness=True)


async def test_an_older_node_is_refused_once_finalizing_has_begun() -> None:
    """Its token is not spent."""
    harness = Harness()
    await harness.cluster.announce(SETTINGS)
    secret = await harness.secret()
    harness.cluster.prepared = lambda: 2
    with pytest.raises(ProtocolMismatch, match="requires version 2"):
        await harness.join(secret)
    assert (await harness.join(secret, "c", supports=2)).version == 1


async def test_an_older_node_that_races_with_finalizing_gets_no_certificate() -> None:
    """It can repeat the join once it is upgraded."""
    harness = Harness()
    await harness.cluster.announce(SETTINGS)
    secret = await harness.secret()
    harness.metadata.before_use.append(RaiseVersion(2))
    with pytest.raises(ProtocolMismatch):
        await harness.join(secret)
    accepted = await harness.join(secret, supports=2)
    assert (accepted.node, accepted.version) == (TWO, 2)


async def test_a_witness_cannot_admit_nodes() -> None:
    """It has no CA key, so it refuses before the token is spent, and tokens do not list its address."""
    harness = Harness()
    await harness.cluster.announce(replace(SETTINGS, witness=True))
    harness.volume.do(node(2))
    token = decode_token((await harness.cluster.create_token("", 60.0)).token)
    assert token.addresses == ("h2:1",)
    harness.listening.issuer.ca_key = b""
    with pytest.raises(NotPermitted, match="witness"):
        await harness.join(token.secret)
    harness.listening.issuer.ca_key = b"key"
    assert (await harness.join(token.secret)).node == 3


async def test_a_retried_join_is_idempotent() -> None:
    """The same key and name get the same ID again; another key or name is refused."""
    harness = Harness()
    await harness.cluster.announce(SETTINGS)
    secret = await harness.secret()
    first = await harness.join(secret)
    assert await harness.join(secret) == first
    with pytest.raises(BadToken, match="already been used"):
        await harness.join(secret, csr=b"another key")
    with pytest.raises(BadToken, match="already been used"):
        await harness.join(secret, "c")


async def test_unknown_expired_and_malformed_tokens_are_refused() -> None:
    """Each error gives the reason."""
    harness = Harness()
    await harness.cluster.announce(SETTINGS)
    with pytest.raises(BadToken, match="no such token"):
        await harness.join(b"x" * 32)
    secret = await harness.secret(expires=1e-6)
    harness.volume.outcome(node(9))
    with pytest.raises(BadToken, match="expired"):
        await harness.join(secret)
    with pytest.raises(BadRequest, match="32 bytes"):
        await harness.join(b"short")


async def test_a_ca_rotation_invalidates_tokens() -> None:
    """Earlier tokens stay invalid, and none can be created meanwhile.

    Each error gives the reason, even on a node that has not applied the rotation yet.
    """
    harness = Harness()
    await harness.cluster.announce(SETTINGS)
    secret = await harness.secret()
    begin = BeginRotation(b"ca", b"new", (ONE,), LogIndex(0))
    harness.metadata.before_use.append(begin)
    with pytest.raises(BadToken, match="CA rotation is in progress"):
        await harness.join(secret)
    with pytest.raises(BadToken, match="CA rotation is in progress"):
        await harness.join(secret)
    with pytest.raises(Overloaded, match="CA rotation is in progress"):
        await harness.secret()
    for stage in (RotationStage.ISSUE, RotationStage.SETTLED):
        record = harness.volume.state.ca_rotation()
        assert record is not None
        harness.volume.do(AdvanceRotation(stage, record.changed))
    with pytest.raises(BadToken, match="invalidated by a CA rotation"):
        await harness.join(secret)
    assert (await harness.join(await harness.secret())).node == TWO


async def test_an_unknown_secret_writes_nothing_to_the_log() -> None:
    """A token that another node has just created is still found."""
    harness = Harness()
    await harness.cluster.announce(SETTINGS)
    harness.metadata.performed.clear()
    with pytest.raises(BadToken, match="no such token"):
        await harness.join(b"x" * SECRET_BYTES)
    assert harness.metadata.performed == []
    harness.metadata.coming.append(PutToken(token_hash(b"x" * SECRET_BYTES), harness.volume.now + 60 * NS_PER_S))
    assert (await harness.join(b"x" * SECRET_BYTES)).node == TWO


async def test_a_duplicate_node_name_is_refused() -> None:
    """The token stays valid. Renaming a node to a name in use is refused too."""
    harness = Harness()
    await harness.cluster.announce(SETTINGS)
    secret = await harness.secret()
    with pytest.raises(NameTaken, match="'a'"):
        await harness.join(secret, "a")
    await harness.join(secret, "b")
    with pytest.raises(NameTaken, match="'b'"):
        await harness.cluster.announce(replace(SETTINGS, name="b"))


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"name": "a/b"}, "node name"),
        ({"address": "nowhere"}, "HOST:PORT"),
        ({"address": "0.0.0.0:7420"}, "other nodes cannot connect to"),
        ({"rack": "r/1"}, "rack"),
        ({"zone": ""}, "zone"),
    ],
)
async def test_invalid_join_fields_are_refused(fields: dict[str, object], message: str) -> None:
    """They are validated before anything is logged, so the token stays valid."""
    harness = Harness()
    await harness.cluster.announce(SETTINGS)
    secret = await harness.secret()
    with pytest.raises(BadConfig, match=message):
        await harness.join(secret, **fields)  # type: ignore[arg-type]
    assert (await harness.join(secret)).node == TWO


async def test_the_numbers_of_nodes_and_tokens_are_limited() -> None:
    harness = Harness()
    for number in range(1, NODES_MAX + 1):
        harness.volume.do(node(number))
    secret = await harness.secret()
    with pytest.raises(Overloaded, match="nodes"):
        await harness.join(secret)
    for _ in range(TOKENS_MAX - 1):
        await harness.secret()
    with pytest.raises(Overloaded, match="tokens"):
        await harness.secret()


async def test_the_first_token_starts_the_listener() -> None:
    """It listens on the given address or on a free port, and the address cannot change afterward."""
    harness = Harness(address=None)
    report = await harness.cluster.create_token("h:9", 60.0)
    assert (report.address, report.began_to_listen) == ("h:9", True)
    assert (await harness.cluster.create_token("h:9", 60.0)).began_to_listen is False
    with pytest.raises(BadConfig, match="already listens on h:9"):
        await harness.cluster.create_token("h:10", 60.0)
    assert (await Harness(address=None).cluster.create_token("", 60.0)).address == "chosen:7420"
    with pytest.raises(BadConfig, match="taken"):
        await Harness(address=None).cluster.create_token("taken:1", 60.0)
    with pytest.raises(BadConfig, match="HOST:PORT"):
        await Harness(address=None).cluster.create_token("taken", 60.0)


@pytest.mark.parametrize("expires", [0.0, -1.0, TOKEN_S_MAX + 1, float("nan")])
async def test_a_token_lifetime_must_be_positive_and_bounded(expires: float) -> None:
    with pytest.raises(BadConfig, match="lifetime must be"):
        await Harness().cluster.create_token("", expires)


async def test_announce_updates_the_node_record_only_on_a_change() -> None:
    """The admin state is preserved."""
    harness = Harness()
    await harness.cluster.announce(SETTINGS)
    logged = len(harness.volume.log)
    await harness.cluster.announce(SETTINGS)
    assert len(harness.volume.log) == logged
    harness.volume.do(replace(node(1, NodeAdminState.DRAINING), name="a"))
    await harness.cluster.announce(replace(SETTINGS, address="elsewhere:1"))
    found = harness.volume.state.find_node(ONE)
    assert found is not None
    assert (found.address, found.rack, found.admin_state) == ("elsewhere:1", "r1", NodeAdminState.DRAINING)
    assert harness.cluster.addresses() == {ONE: "elsewhere:1"}


async def test_a_removed_node_has_no_address_and_cannot_announce() -> None:
    harness = Harness()
    await harness.cluster.announce(SETTINGS)
    assert harness.cluster.addresses()
    harness.volume.do(replace(node(1, NodeAdminState.REMOVED), name="a"))
    assert harness.cluster.addresses() == {}
    with pytest.raises(NotAMember, match="removed"):
        await harness.cluster.announce(SETTINGS)
