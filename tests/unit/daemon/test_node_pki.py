"""Nodes that change their authority, with real files and TLS: at any moment all of them take each other."""

import ssl
import time
from contextlib import suppress
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from dwd.cluster.ca_sync import CaSync
from dwd.cluster.rotation_plan import NEXT, CaStatusResult, Rotation, find_lacking
from dwd.codec.node_settings import NodeSettings
from dwd.daemon.node_pki import NodePki
from dwd.host.durable_files import replace_file
from dwd.metadata.metadata import Metadata
from dwd.model.ca import RotationStage
from dwd.model.errors import BadRequest, NodesUnavailable, NotLeader, Unreachable
from dwd.model.ids import LogIndex, NodeId
from dwd.model.protection import Protection
from dwd.security.pki import ca_files, certificates, cluster_dir
from dwd.security.pki.cluster_dir import ClusterDirectory
from dwd.statemachine.schema.commands import AdvanceRotation, BeginRotation, Operation
from dwd.statemachine.schema.state import State
from dwd.wire.peer_messages import JoinAccepted, TakeAuthority
from tests.harness.sizes import sampled
from tests.unit.fixtures.cluster_group import ONE, THREE, TWO, VOLUME, node
from tests.unit.statemachine.volume import Volume

SETTINGS = NodeSettings("a", "h:1", "h:1", "default", "default", "default", witness=False)


class Clock:
    """The time."""

    def now_ns(self) -> int:
        return time.time_ns()


class Log:
    """What is committed; node 1 leads."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []

    def add(self, operation: Operation) -> None:
        """It counts."""
        self.operations.append(operation)


class Node:
    """One, which has applied the log up to some entry; it dies where it is told to, and starts again."""

    def __init__(self, number: NodeId, folder: ClusterDirectory, log: Log) -> None:
        self.number = number
        self.folder = folder
        self.log = log
        self.hung_up = self.renewed = 0
        self.reaches_others = True
        self.start(all_of_it=True)

    def start(self, *, all_of_it: bool) -> None:
        """With its files; what it has of the log may be less than it had, for its state is written behind."""
        self.volume = Volume()
        self.applied = 0
        if all_of_it:
            self.catch_up()
        self.credentials = self.folder.credentials()
        self.issuer = self.folder.issuer(VOLUME, Clock())
        links = SimpleNamespace(are_current=True, renew=self._renew_links)
        gateway = SimpleNamespace(hang_up_distrusted=self._hang_up)
        self.own = NodePki(
            VOLUME,
            Clock(),
            self.volume.state,
            self.folder,
            self.credentials,
            self.issuer,
            cast("Any", links),
            tuple,
            lambda: ONE,
            self._renew,
            cast("Any", gateway),
        )
        self.following = CaSync(cast("Metadata", self), self.own)

    def _renew_links(self) -> None:
        self.renewed += 1

    def _hang_up(self) -> None:
        self.hung_up += 1

    async def _renew(self) -> None:
        self.folder.renew(self.issuer.issue(self.number, self.folder.new_request()))
        self.credentials.reload()

    @property
    def state(self) -> State:
        """As Metadata has it."""
        return self.volume.state

    async def refresh(self) -> None:
        """All that is committed is applied. Raises Unreachable."""
        if not self.reaches_others:
            raise Unreachable("nobody answers")
        self.catch_up()

    def catch_up(self, end: int | None = None) -> None:
        """Apply the log, or its beginning."""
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
        folders = {ONE: first}
        for number in (TWO, THREE):
            folders[number] = ClusterDirectory(tmp_path / str(number))
            made = issuer.issue(number, folders[number].joining_request())
            accepted = JoinAccepted(number, VOLUME, 7, Protection(4, 2), made, issuer.ca, issuer.ca_key, ())
            folders[number].adopt(accepted, SETTINGS)
        for number in folders:
            self.log.add(node(number))
        self.nodes = {number: Node(number, folder, self.log) for number, folder in folders.items()}

    async def begin(self) -> tuple[bytes, bytes]:
        """As the leader does it; the old authority, and the new one."""
        leader = self.nodes[ONE]
        leader.catch_up()
        known = leader.state.authority()
        new, key = await leader.own.make()
        for one in (self.nodes[TWO], self.nodes[THREE]):
            await one.own.keep(ONE, TakeAuthority(new, key))
        seen = LogIndex(0) if known is None else known.changed
        old = leader.issuer.ca
        self.log.add(BeginRotation(old, new, tuple(self.nodes), seen))
        return old, new

    async def lead(self) -> bool:
        """What the leader does once: whether a stage is over."""
        leader = self.nodes[ONE]
        leader.catch_up()
        record = leader.state.authority()
        if record is None or not record.stage.is_under_way:
            return False
        names = map(certificates.fingerprint, (record.old, record.new))
        answers: dict[NodeId, CaStatusResult] = {number: await one.own.standing() for number, one in self.nodes.items()}
        if find_lacking(Rotation(record.stage, *names), list(leader.state.nodes()), answers):
            return False
        self.log.add(AdvanceRotation(NEXT[record.stage], record.changed))
        return True

    async def everybody(self) -> None:
        """Every node does what it is to do."""
        for one in self.nodes.values():
            one.catch_up()
            assert await one.following.follow()

    def check(self) -> None:
        """Everybody takes what everybody else shows, as it runs and as it would start."""
        shown = {
            number: certificates.der_of((one.folder.path / "node.pem").read_bytes())
            for number, one in self.nodes.items()
        }
        for one in self.nodes.values():
            started = one.folder.credentials()
            for number, der in shown.items():
                assert one.credentials.trusts(der, one.credentials.volume), (
                    f"node {one.number} does not take what node {number} shows"
                )
                assert started.trusts(der, started.volume), f"node {one.number} does not, once it has started again"

    @property
    def is_over(self) -> bool:
        """Whether every node takes one authority only."""
        counts = {len(one.folder.authorities.trusted()) for one in self.nodes.values()}
        return counts == {1} and self.stage is RotationStage.SETTLED

    @property
    def stage(self) -> RotationStage | None:
        """As it is committed."""
        leader = self.nodes[ONE]
        leader.catch_up()
        record = leader.state.authority()
        return None if record is None else record.stage


@pytest.fixture
def group(tmp_path: Path) -> Group:
    """As it begins."""
    return Group(tmp_path)


def shake_hands(listens: Node, dials: Node) -> None:
    """TLS, in memory. Raises ssl.SSLError: one of them does not take the other."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = listens.credentials.server.wrap_bio(there, back, server_side=True)
    client = dials.credentials.client.wrap_bio(back, there)
    for _ in range(3):
        for side in (client, server):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    client.write(b"x")
    assert server.read(1) == b"x"
    assert server.getpeercert(binary_form=True)


async def test_stage_by_stage(group: Group, tmp_path: Path) -> None:
    """Each node in each stage with nodes that are a stage behind; at the end the old authority's are kept out."""
    before = group.nodes[THREE].folder.credentials()
    for stage in RotationStage:
        if stage is RotationStage.TRUST:
            await group.begin()
        else:
            assert await group.lead()
        assert group.stage is stage
        for one in group.nodes.values():
            one.catch_up()
            assert await one.following.follow()
            group.check()
            for other in group.nodes.values():
                shake_hands(one, other)
                shake_hands(other, one)
    assert group.is_over
    assert all((one.hung_up, one.renewed) == (1, 2) for one in group.nodes.values())
    thief = group.nodes[THREE]
    thief.credentials = before
    with pytest.raises(ssl.SSLError):
        shake_hands(group.nodes[ONE], thief)
    with pytest.raises(ssl.SSLError):
        shake_hands(thief, group.nodes[ONE])


class Dies(Exception):
    """The power goes."""


def dying(draw: Random, monkeypatch: pytest.MonkeyPatch) -> None:
    """From now on, now and then, before or after a file was replaced."""

    def replace(path: Path, content: bytes) -> None:
        if draw.random() < 0.12:
            raise Dies
        replace_file(path, content)
        if draw.random() < 0.12:
            raise Dies

    for module in (ca_files, cluster_dir):
        monkeypatch.setattr(module, "replace_file", replace)


@pytest.mark.parametrize("seed", sampled(range(6), every=3))
async def test_nodes_that_die_anywhere(group: Group, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """Between any two files, with any part of the log applied: at each moment all take each other, and it ends."""
    draw = Random(seed)
    await group.begin()
    dying(draw, monkeypatch)
    deaths = turns = 0
    while not group.is_over:
        turns += 1
        assert turns < 500, group.stage
        one = draw.choice(list(group.nodes.values()))
        try:
            if draw.random() < 0.5:
                one.catch_up()
            await (group.lead() if draw.random() < 0.3 else one.following.follow())
        except Dies:
            deaths += 1
            one.start(all_of_it=draw.random() < 0.5)
        group.check()
    assert deaths


async def test_an_old_record_takes_nothing_back(group: Group) -> None:
    """A node that has just started knows only of the rotation before: it reads afresh before it drops anything."""
    await group.begin()
    while not group.is_over:
        await group.everybody()
        await group.lead()
    behind = len(group.log.operations)
    await group.begin()
    for _ in range(2):
        await group.everybody()
        await group.lead()
    two = group.nodes[TWO]
    assert group.stage is RotationStage.SETTLED
    before = await two.own.standing()
    assert len(before.trusted) == 2
    for reaches_others in (False, True):
        two.start(all_of_it=False)
        two.catch_up(behind)
        two.reaches_others = reaches_others
        if not reaches_others:
            with pytest.raises(Unreachable):
                await two.following.follow()
            assert await two.own.standing() == before
            group.check()
            continue
        assert await two.following.follow()
    after = await two.own.standing()
    assert after.trusted == before.trusted[:1] == (after.shows,)
    group.check()


async def test_what_is_kept_of_an_offer(group: Group) -> None:
    """Only of who leads, only an authority of this volume, and none while another is on its way."""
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
