"""Verbs about nodes: whoever is asked, the node that leads answers."""

from typing import cast
from unittest.mock import Mock

import attrs
import msgspec
import pytest
import trio.testing

from dwd.cluster.ca_rotation import CaRotator
from dwd.cluster.node_operations import NodeOperations
from dwd.gateways.admin.cluster import ClusterServices, served_cluster, served_for_peers
from dwd.model.errors import BadRequest, NotLeader, QuorumAtRisk, Unreachable
from dwd.model.ids import NodeId
from dwd.raft.configuration import Configuration
from dwd.wire.admin.ca import AuthorityNodeRow, AuthorityReport, AuthorityRotateRequest, StageName
from dwd.wire.admin.cluster import NodeListReport, NodeListRequest, NodeTransferRequest, TransferReport
from dwd.wire.admin.command import Request
from dwd.wire.admin.reports import Report
from tests.unit.fixtures.cluster_group import ONE, TWO, FakeGroup


class Nodes:
    """Says who was asked."""

    def __init__(self, node: NodeId) -> None:
        self.node = node

    def show(self) -> NodeListReport:
        """Who answers."""
        return NodeListReport(leader=None, answered_by=self.node, term=1, commit=1, applied=1, changing=False, nodes=())

    async def transfer(self, name: str) -> TransferReport:
        """It is done, or refused."""
        if not name:
            raise QuorumAtRisk("nobody")
        return TransferReport(leader=self.node, name=name, term=1)

    def transferred(self, name: str, before: NodeId) -> None:
        """Nothing is known but by the answer."""


@attrs.define(eq=False)
class Link:
    """From node 2 to node 1, if it is there."""

    leader: ClusterServices | None = None
    failure: Exception | None = None
    asked: list[str] = attrs.Factory(list)

    async def ask(self, verb: str, arguments: bytes) -> bytes:
        """As another node."""
        self.asked.append(verb)
        if self.failure is not None:
            raise self.failure
        assert self.leader is not None
        return await served_for_peers(self.leader)(verb, arguments)


def services(node: NodeId, link: Link) -> ClusterServices:
    """Of a node; node 1 leads."""
    group = FakeGroup(Configuration((ONE, TWO)), node_id=node)
    return ClusterServices(group, Mock(), cast("NodeOperations", Nodes(node)), Mock(), Mock(), link, Mock(), Mock())


async def ask(of: ClusterServices, verb: str, request: Request) -> Report:
    """As the admin socket does."""
    served = {one.verb.name: one for one in served_cluster(of)}
    return await served[verb].perform(msgspec.Raw(msgspec.msgpack.encode(request)), lambda _: None)


async def test_the_leader_answers_itself() -> None:
    """Nobody else is asked."""
    link = Link()
    report = await ask(services(ONE, link), "node ls", NodeListRequest())
    assert isinstance(report, NodeListReport)
    assert (report.answered_by, link.asked) == (1, [])


async def test_another_node_passes_it_on() -> None:
    """Arguments and report go over, and so does a refusal."""
    two = services(TWO, Link(services(ONE, Link())))
    assert await ask(two, "node transfer", NodeTransferRequest(node="x")) == TransferReport(leader=1, name="x", term=1)
    with pytest.raises(QuorumAtRisk):
        await ask(two, "node transfer", NodeTransferRequest())


async def test_lead_that_changes_hands(autojump_clock: trio.testing.MockClock) -> None:
    """A leader that hands over while it is asked is followed: the new one is asked, once."""
    link = Link()
    one = services(ONE, link)
    group = cast("FakeGroup", one.group)

    async def handed_over(_: str) -> TransferReport:
        link.leader = services(ONE, Link())
        group.transfer(TWO)
        raise NotLeader("no more")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(one.nodes, "transfer", handed_over)
        asked = await ask(one, "node transfer", NodeTransferRequest(node="x"))
    assert asked == TransferReport(leader=1, name="x", term=1)
    assert link.asked == ["node transfer"]


async def test_a_lead_that_is_long_on_its_way(autojump_clock: trio.testing.MockClock) -> None:
    """Much changes before another node leads: the last one is known to be away, the next begins its term."""
    link = Link(failure=NotLeader("nobody leads yet"))
    two = services(TWO, link)
    group = cast("FakeGroup", two.group)

    def changes() -> None:
        changed, group.changed = group.changed, trio.Event()
        changed.set()

    async def elect() -> None:
        for _ in range(3):
            await trio.sleep(2)
            changes()
        link.failure, link.leader = None, services(ONE, Link())
        changes()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(elect)
        asked = await ask(two, "node transfer", NodeTransferRequest(node="x"))
    assert asked == TransferReport(leader=1, name="x", term=1)
    assert len(link.asked) > 2


async def test_nobody_leads(autojump_clock: trio.testing.MockClock) -> None:
    """The list is what this node knows; all else is refused. One that does not answer is a fault."""
    two = services(TWO, Link(failure=NotLeader("nobody leads")))
    report = await ask(two, "node ls", NodeListRequest())
    assert isinstance(report, NodeListReport)
    assert report.answered_by == 2
    with pytest.raises(NotLeader, match=r"no cluster leader for 10 s.*nobody leads"):
        await ask(two, "node transfer", NodeTransferRequest(node="x"))
    with pytest.raises(Unreachable):
        await ask(services(TWO, Link(failure=Unreachable("away"))), "node transfer", NodeTransferRequest(node="x"))


async def test_one_that_leads_no_more() -> None:
    """It neither answers nor passes on: what it knows is old, and a question must not go in circles."""
    link = Link()
    with pytest.raises(NotLeader):
        await served_for_peers(services(TWO, link))("node ls", msgspec.msgpack.encode(NodeListRequest()))
    assert link.asked == []


async def test_what_another_node_may_not_ask() -> None:
    """Only verbs about nodes, and only their arguments: a node cannot stop another."""
    answer = served_for_peers(services(ONE, Link()))
    for verb in ("stop", "token create", "fsck"):
        with pytest.raises(NotLeader, match=verb):
            await answer(verb, msgspec.msgpack.encode({}))
    with pytest.raises(BadRequest):
        await answer("node ls", b"\xc1")


class Rotation:
    """The leader's, which takes some looks to settle; or does not."""

    def __init__(self, looks: int) -> None:
        self.looks = looks
        self.asked: list[str] = []

    def _report(self, *, dry_run: bool) -> AuthorityReport:
        settled, row = self.looks <= 0, AuthorityNodeRow(id=1, name="a", done=self.looks < 0, waits="is slow")
        stage: StageName = "settled" if settled else "issue"
        return AuthorityReport(
            stage=stage,
            under_way=not settled,
            authority="",
            other="",
            begun=None,
            since=None,
            nodes=(row,),
            dry_run=dry_run,
        )

    async def rotate(self, *, dry_run: bool) -> AuthorityReport:
        """Begin."""
        self.asked.append("rotate")
        return self._report(dry_run=dry_run)

    async def status(self) -> AuthorityReport:
        """One look."""
        self.asked.append("status")
        self.looks -= 1
        if self.looks == 1:
            raise Unreachable("the leader dies")
        return self._report(dry_run=False)


async def test_a_rotation_is_awaited_where_it_was_asked_for(autojump_clock: trio.testing.MockClock) -> None:
    """Until every node has done all; a leader that dies meanwhile is passed over, and there is an end to waiting."""
    for looks, asked in ((3, 4), (1_000_000, 201)):
        rotation = Rotation(looks)
        one = attrs.evolve(services(ONE, Link()), authority=cast("CaRotator", rotation))
        began = trio.current_time()
        report = await ask(one, "ca rotate", AuthorityRotateRequest())
        assert isinstance(report, AuthorityReport)
        assert trio.current_time() - began < 70
        assert rotation.asked[0] == "rotate"
        assert len(rotation.asked) - 1 == pytest.approx(asked, abs=1)
        assert report.under_way is (looks > 3)
    rotation = Rotation(3)
    one = attrs.evolve(services(ONE, Link()), authority=cast("CaRotator", rotation))
    assert (await ask(one, "ca rotate", AuthorityRotateRequest(dry_run=True))) == rotation._report(dry_run=True)
    assert rotation.asked == ["rotate"]
