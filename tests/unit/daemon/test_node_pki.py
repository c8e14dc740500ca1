"""CA rotation with real files and TLS: all nodes trust each other at every moment."""

import ssl
import time
from contextlib import suppress
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from dwd.cluster.ca_sync import CaSync
from dwd.cluster.rotation_plan import NEXT, CaStatusResult, Rotation, find_pending_nodes
from dwd.codec.node_settings import NodeSettings
from dwd.daemon.node_pki import NodePki
from dwd.model.ca import RotationStage
from dwd.model.errors import BadRequest, NodesUnavailable, NotLeader, Unreachable
from dwd.model.ids import LogIndex, NodeId
from dwd.model.protection import Protection
from dwd.statemachine.schema.commands import AdvanceRotation, BeginRotation, Operation
from dwd.statemachine.schema.state import State
from dwd.storage.metadata.metadata import Metadata
from dwd.system.host.durable_files import replace_file
from dwd.system.pki import ca_files, certificates, cluster_dir
from dwd.system.pki.cluster_dir import ClusterDirectory
from dwd.wire.peer_messages import JoinAccepted, TakeAuthority
from tests.harness.sizes import sampled
from tests.unit.fixtures.cluster_group import ONE, THREE, TWO, VOLUME, node
from tests.unit.statemachine.volume import Volume

SETTINGS = NodeSettings("a", "h:1", "h:1", "default", "default", "default", witness=False)


class Clock:
    """The system clock."""

    def now_ns(self) -> int:
        return time.time_ns()


class Log:
    """The committed operations; node 1 is the leader."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []

    def add(self, operation: Operation) -> None:
        """Commit an operation."""
        self.operations.append(operation)


class Node:
    """A node that has applied a prefix of the log, and that can crash and restart."""

    def __init__(self, number: NodeId, cluster_dir: ClusterDirectory, log: Log) -> None:
        self.number = number
        self.cluster_dir = cluster_dir
        self.log = log
        self.disconnects = self.renewed = 0
        self.is_connected = True
        self.start(caught_up=True)

    def start(self, *, caught_up: bool) -> None:
        """Start from the node's files. It may have applied less than before, since its state is flushed lazily."""
        self.volume = Volume()
        self.applied = 0
        if caught_up:
            self.catch_up()
        self.credentials = self.cluster_dir.credentials(run=b"", histories=None)
        self.issuer = self.cluster_dir.issuer(VOLUME, Clock())
        links = SimpleNamespace(are_current=True, renew=self._renew_links)
        gateway = SimpleNamespace(hang_up_distrusted=self._disconnect)
        self.own = NodePki(
            VOLUME,
            Clock(),
            self.volume.state,
            self.cluster_dir,
            self.credentials,
            self.issuer,
            cast("Any", links),
            tuple,
            lambda: ONE,
            self._renew,
            AsyncMock(return_value=True),
            cast("Any", gateway),
        )
        self.following = CaSync(cast("Metadata", self), self.own)

    def _renew_links(self) -> None:
        self.renewed += 1

    def _disconnect(self) -> None:
        self.disconnects += 1

    async def _renew(self) -> None:
        self.cluster_dir.renew(self.issuer.issue(self.number, self.cluster_dir.new_request()))
        self.credentials.reload()

    @property
    def state(self) -> State:
        """The state, as `Metadata` exposes it."""
        return self.volume.state

    async def refresh(self) -> None:
        """Apply everything that is committed. Raises Unreachable."""
        if not self.is_connected:
            raise Unreachable("nobody answers")
        self.catch_up()

    def catch_up(self, end: int | None = None) -> None:
        """Apply the log up to `end`, or all of it."""
        for operation in self.log.operations[self.applied : end]:
            self.volume.outcome(operation)
        self.applied = len(self.log.operations) if end is None else end


class Group:
    """Three nodes of one cluster."""

    def __init__(self, tmp_path: Path) -> None:
        self.log = Log()
        first = ClusterDirectory(tmp_path / "1")
        first.begin(VOLUME, ONE, SETTINGS, Clock())
        issuer = first.issuer(VOLUME, Clock())
        directories = {ONE: first}
        for number in (TWO, THREE):
            directories[number] = ClusterDirectory(tmp_path / str(number))
            made = issuer.issue(number, directories[number].joining_request())
            accepted = JoinAccepted(number, VOLUME, 7, Protection(4, 2), made, issuer.ca, issuer.ca_key, ())
            directories[number].adopt(accepted, SETTINGS)
        for number in directories:
            self.log.add(node(number))
        self.nodes = {number: Node(number, cluster_dir, self.log) for number, cluster_dir in directories.items()}

    async def begin(self) -> tuple[bytes, bytes]:
        """Start a rotation as the leader does; return the old and the new CA."""
        leader = self.nodes[ONE]
        leader.catch_up()
        known = leader.state.ca_rotation()
        new, key = await leader.own.make()
        for member in (self.nodes[TWO], self.nodes[THREE]):
            await member.own.keep(ONE, TakeAuthority(new, key))
        seen = LogIndex(0) if known is None else known.changed
        old = leader.issuer.ca
        self.log.add(BeginRotation(old, new, tuple(self.nodes), seen))
        return old, new

    async def leader_step(self) -> bool:
        """Run one leader step; return whether it completed a stage."""
        leader = self.nodes[ONE]
        leader.catch_up()
        record = leader.state.ca_rotation()
        if record is None or not record.stage.is_in_progress:
            return False
        names = map(certificates.fingerprint, (record.old, record.new))
        replies: dict[NodeId, CaStatusResult] = {number: await node.own.status() for number, node in self.nodes.items()}
        if find_pending_nodes(Rotation(record.stage, *names), list(leader.state.nodes()), replies):
            return False
        self.log.add(AdvanceRotation(NEXT[record.stage], record.changed))
        return True

    async def sync_all(self) -> None:
        """Make every node catch up and perform its rotation steps."""
        for member in self.nodes.values():
            member.catch_up()
            assert await member.following.follow()

    def check(self) -> None:
        """Assert that every node trusts every node's certificate, both now and after a restart."""
        presented = {
            number: certificates.der_of((member.cluster_dir.path / "node.pem").read_bytes())
            for number, member in self.nodes.items()
        }
        for member in self.nodes.values():
            started = member.cluster_dir.credentials(run=b"", histories=None)
            for number, der in presented.items():
                assert member.credentials.trusts(der, member.credentials.volume), (
                    f"node {member.number} does not trust the certificate of node {number}"
                )
                assert started.trusts(der, started.volume), f"node {member.number} does not trust it after a restart"

    @property
    def is_over(self) -> bool:
        """Whether the rotation has settled and every node trusts only one CA."""
        counts = {len(node.cluster_dir.authorities.trusted()) for node in self.nodes.values()}
        return counts == {1} and self.stage is RotationStage.SETTLED

    @property
    def stage(self) -> RotationStage | None:
        """The committed rotation stage."""
        leader = self.nodes[ONE]
        leader.catch_up()
        record = leader.state.ca_rotation()
        return None if record is None else record.stage


@pytest.fixture
def group(tmp_path: Path) -> Group:
    """A group before any rotation."""
    return Group(tmp_path)


def handshake(acceptor: Node, dialer: Node) -> None:
    """Run a TLS handshake in memory. Raises ssl.SSLError if either side rejects the other."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = acceptor.credentials.server.wrap_bio(to_server, to_client, server_side=True)
    client = dialer.credentials.client.wrap_bio(to_client, to_server)
    for _ in range(3):
        for side in (client, server):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    client.write(b"x")
    assert server.read(1) == b"x"
    assert server.getpeercert(binary_form=True)


async def test_nodes_one_stage_apart_trust_each_other(group: Group, tmp_path: Path) -> None:
    """After the rotation, certificates from the old CA are rejected."""
    before = group.nodes[THREE].cluster_dir.credentials(run=b"", histories=None)
    for stage in RotationStage:
        if stage is RotationStage.TRUST:
            await group.begin()
        else:
            assert await group.leader_step()
        assert group.stage is stage
        for member in group.nodes.values():
            member.catch_up()
            assert await member.following.follow()
            group.check()
            for other in group.nodes.values():
                handshake(member, other)
                handshake(other, member)
    assert group.is_over
    assert all((member.disconnects, member.renewed) == (1, 2) for member in group.nodes.values())
    thief = group.nodes[THREE]
    thief.credentials = before
    with pytest.raises(ssl.SSLError):
        handshake(group.nodes[ONE], thief)
    with pytest.raises(ssl.SSLError):
        handshake(thief, group.nodes[ONE])


class Crash(Exception):
    """A simulated power failure."""


def inject_crashes(rng: Random, monkeypatch: pytest.MonkeyPatch) -> None:
    """Crash at random just before or after a file is replaced."""

    def replace(path: Path, content: bytes) -> None:
        if rng.random() < 0.12:
            raise Crash
        replace_file(path, content)
        if rng.random() < 0.12:
            raise Crash

    for module in (ca_files, cluster_dir):
        monkeypatch.setattr(module, "replace_file", replace)


@pytest.mark.parametrize("seed", sampled(range(6), every=3))
async def test_a_rotation_survives_crashes_at_any_point(
    group: Group, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Nodes crash between any two file writes, with any prefix of the log applied, and still trust each other."""
    rng = Random(seed)
    await group.begin()
    inject_crashes(rng, monkeypatch)
    crashes = steps = 0
    while not group.is_over:
        steps += 1
        assert steps < 500, group.stage
        node = rng.choice(list(group.nodes.values()))
        try:
            if rng.random() < 0.5:
                node.catch_up()
            await (group.leader_step() if rng.random() < 0.3 else node.following.follow())
        except Crash:
            crashes += 1
            node.start(caught_up=rng.random() < 0.5)
        group.check()
    assert crashes


async def test_a_stale_record_does_not_undo_a_rotation(group: Group) -> None:
    """A restarted node may know only the previous rotation, so it refreshes before it drops a CA."""
    await group.begin()
    while not group.is_over:
        await group.sync_all()
        await group.leader_step()
    behind = len(group.log.operations)
    await group.begin()
    for _ in range(2):
        await group.sync_all()
        await group.leader_step()
    two = group.nodes[TWO]
    assert group.stage is RotationStage.SETTLED
    before = await two.own.status()
    assert len(before.trusted) == 2
    for is_connected in (False, True):
        two.start(caught_up=False)
        two.catch_up(behind)
        two.is_connected = is_connected
        if not is_connected:
            with pytest.raises(Unreachable):
                await two.following.follow()
            assert await two.own.status() == before
            group.check()
            continue
        assert await two.following.follow()
    after = await two.own.status()
    assert after.trusted == before.trusted[:1] == (after.shows,)
    group.check()


async def test_an_offered_ca_is_validated_before_it_is_stored(group: Group) -> None:
    """It must come from the leader and be valid for this volume, and no other rotation may be in progress."""
    two = group.nodes[TWO]
    made = certificates.make_authority(VOLUME, time.time_ns())
    offer = TakeAuthority(made.certificate, made.key)
    with pytest.raises(NotLeader):
        await two.own.keep(THREE, offer)
    with pytest.raises(BadRequest):
        await two.own.keep(ONE, TakeAuthority(made.certificate, b"key"))
    assert await two.own.key_of(made.certificate) == b""
    await two.own.keep(ONE, offer)
    assert await two.own.key_of(made.certificate) == made.key
    _, new = await group.begin()
    two.catch_up()
    with pytest.raises(NodesUnavailable):
        await two.own.keep(ONE, offer)
    key = await two.own.key_of(new)
    await two.own.keep(ONE, TakeAuthority(new, key))
    assert await two.own.key_of(new) == key
