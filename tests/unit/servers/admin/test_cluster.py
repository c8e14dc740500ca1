"""Admin commands about nodes: any node forwards them to the leader."""

from typing import cast

import attrs
import msgspec
import pytest
import trio.testing

from dwd.cluster.ca_rotation import CaRotator
from dwd.daemon.wiring.cluster import connect
from dwd.model.errors import BadRequest, NotLeader, QuorumAtRisk, Unreachable
from dwd.servers.admin.leader_proxy import routed
from dwd.servers.admin.services import ClusterServices
from dwd.wire.admin.ca import AuthorityNodeRow, AuthorityReport, AuthorityRotateRequest, StageName
from dwd.wire.admin.cluster import NodeListReport, NodeListRequest, NodeTransferRequest, TransferReport
from dwd.wire.admin.command import Request
from dwd.wire.admin.reports import Report
from tests.unit.fixtures.cluster_group import ONE, TWO, FakeGroup
from tests.unit.servers.admin.forwarding import Link, for_peers, services


async def run_command(node: ClusterServices, command: str, request: Request) -> Report:
    """Run a command as the admin socket does."""
    feature = connect(node)
    served = {command.definition.name: feature.wrap(routed(node, command)) for command in feature.commands}
    return await served[command].perform(msgspec.Raw(msgspec.msgpack.encode(request)), lambda _: None)


async def test_the_leader_handles_a_command_without_forwarding_it() -> None:
    link = Link()
    report = await run_command(services(ONE, link), "node ls", NodeListRequest())
    assert isinstance(report, NodeListReport)
    assert (report.answered_by, link.asked) == (1, [])


async def test_a_follower_forwards_a_command_to_the_leader() -> None:
    """The arguments, the report and any refusal are passed through."""
    two = services(TWO, Link(services(ONE, Link())))
    assert await run_command(two, "node transfer", NodeTransferRequest(node="x")) == TransferReport(
        leader=1, name="x", term=1
    )
    with pytest.raises(QuorumAtRisk):
        await run_command(two, "node transfer", NodeTransferRequest())


async def test_a_command_follows_a_leader_change(autojump_clock: trio.testing.MockClock) -> None:
    """If the leader steps down while handling the command, it is forwarded once to the new leader."""
    link = Link()
    cluster_services = services(ONE, link)
    group = cast("FakeGroup", cluster_services.group)

    async def step_down(_: str) -> TransferReport:
        link.leader = services(ONE, Link())
        group.transfer(TWO)
        raise NotLeader("no more")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster_services.nodes, "transfer", step_down)
        report = await run_command(cluster_services, "node transfer", NodeTransferRequest(node="x"))
    assert report == TransferReport(leader=1, name="x", term=1)
    assert link.asked == ["node transfer"]


async def test_a_command_is_retried_throughout_a_slow_election(autojump_clock: trio.testing.MockClock) -> None:
    """The group changes state several times before there is a new leader."""
    link = Link(failure=NotLeader("nobody leads yet"))
    two = services(TWO, link)
    group = cast("FakeGroup", two.group)

    def notify_change() -> None:
        changed, group.changed = group.changed, trio.Event()
        changed.set()

    async def elect() -> None:
        for _ in range(3):
            await trio.sleep(2)
            notify_change()
        link.failure, link.leader = None, services(ONE, Link())
        notify_change()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(elect)
        report = await run_command(two, "node transfer", NodeTransferRequest(node="x"))
    assert report == TransferReport(leader=1, name="x", term=1)
    assert len(link.asked) > 2


async def test_commands_are_refused_without_a_leader(autojump_clock: trio.testing.MockClock) -> None:
    """The node list falls back to this node's view. An unreachable leader is an error."""
    two = services(TWO, Link(failure=NotLeader("nobody leads")))
    report = await run_command(two, "node ls", NodeListRequest())
    assert isinstance(report, NodeListReport)
    assert report.answered_by == 2
    with pytest.raises(NotLeader, match=r"no cluster leader for 10 s.*nobody leads"):
        await run_command(two, "node transfer", NodeTransferRequest(node="x"))
    with pytest.raises(Unreachable):
        await run_command(
            services(TWO, Link(failure=Unreachable("away"))), "node transfer", NodeTransferRequest(node="x")
        )


async def test_a_former_leader_refuses_a_forwarded_command() -> None:
    """Its state is stale, and forwarding the command again could create a loop."""
    link = Link()
    with pytest.raises(NotLeader):
        await for_peers(services(TWO, link))("node ls", msgspec.msgpack.encode(NodeListRequest()))
    assert link.asked == []


async def test_a_peer_may_forward_only_node_commands_with_valid_arguments() -> None:
    """For example, one node cannot stop another."""
    handle = for_peers(services(ONE, Link()))
    for command in ("stop", "token create", "fsck"):
        with pytest.raises(NotLeader, match=command):
            await handle(command, msgspec.msgpack.encode({}))
    with pytest.raises(BadRequest):
        await handle("node ls", b"\xc1")


class Rotation:
    """A CA rotation on the leader that completes after a given number of status polls."""

    def __init__(self, polls: int) -> None:
        self.polls_left = polls
        self.asked: list[str] = []

    def _report(self, *, dry_run: bool) -> AuthorityReport:
        settled, row = self.polls_left <= 0, AuthorityNodeRow(id=1, name="a", done=self.polls_left < 0, waits="is slow")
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
        """Start the rotation."""
        self.asked.append("rotate")
        return self._report(dry_run=dry_run)

    async def status(self) -> AuthorityReport:
        """Count one poll and return the status."""
        self.asked.append("status")
        self.polls_left -= 1
        if self.polls_left == 1:
            raise Unreachable("the leader dies")
        return self._report(dry_run=False)


async def test_the_receiving_node_polls_a_rotation_until_it_completes(autojump_clock: trio.testing.MockClock) -> None:
    """It waits for every node, tolerates a leader failure, and gives up after a timeout."""
    for polls, expected_polls in ((3, 4), (1_000_000, 201)):
        rotation = Rotation(polls)
        cluster_services = attrs.evolve(services(ONE, Link()), ca_rotator=cast("CaRotator", rotation))
        began = trio.current_time()
        report = await run_command(cluster_services, "ca rotate", AuthorityRotateRequest())
        assert isinstance(report, AuthorityReport)
        assert trio.current_time() - began < 70
        assert rotation.asked[0] == "rotate"
        assert len(rotation.asked) - 1 == pytest.approx(expected_polls, abs=1)
        assert report.under_way is (polls > 3)
    rotation = Rotation(3)
    cluster_services = attrs.evolve(services(ONE, Link()), ca_rotator=cast("CaRotator", rotation))
    assert (await run_command(cluster_services, "ca rotate", AuthorityRotateRequest(dry_run=True))) == rotation._report(
        dry_run=True
    )
    assert rotation.asked == ["rotate"]
