"""Three real daemons, each with a clock of its own: read levels, clocks that are wrong, a node that is wiped."""

import os
import shutil
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import pytest

from dwd.model.ids import ROOT, InodeNumber
from dwd.model.units import NS_PER_S
from dwd.statemachine.schema.commands import MakeNode
from dwd.wire.messages import Found, Lookup
from tests.cluster.machines import Cluster, Machine
from tests.cluster.own_clock import set_clock
from tests.integration.mount_client import MountClient
from tests.mount.volume import durably, dwd, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_TWO_HOURS_NS: Final = 7200 * NS_PER_S
_TOKEN_S: Final = 0.5
_DIRECTORY: Final = 0o40755
_LARGE_BYTES: Final = 300_000  # too many for the log: they lie on bricks


@pytest.fixture(scope="module")
def cluster(shared_clusters: Callable[[], Cluster]) -> Cluster:
    """Every test leaves three nodes that run and vote."""
    made = shared_clusters()
    made.own_clocks = True
    made.begin(3, "--protection", "Replica2")
    return made


def _by_role(cluster: Cluster) -> tuple[Machine, Machine, Machine]:
    """The leader, and the two that follow."""
    running = [machine for machine in cluster.machines if machine.is_there]
    leader = cluster.leader(running[0])  # an election is waited for
    assert leader is not None
    one, other = (machine for machine in running if machine is not leader)
    return leader, one, other


def test_read_levels(cluster: Cluster) -> None:
    """At a follower: strong and quorum miss nothing, and wait while no majority answers; the others do not wait."""
    leader, follower, other = _by_role(cluster)
    with MountClient(leader.data) as writer, MountClient(follower.data) as reader:
        strong, quorum, local, eventual = (
            _directory_at(level, leader, writer) for level in ("strong", "quorum", "local", "eventual")
        )
        for number in range(20):
            for directory in (strong, quorum):
                assert writer.make(b"%d" % number, directory) == reader.lookup(b"%d" % number, directory)
        reader.lookup(b"x", local)  # now it is known how far this node lags

        def waits(directory: InodeNumber) -> int | None:
            """The question, if one that was asked behind it is answered and it is not."""
            question = reader.send(Lookup(directory, b"0"))
            assert reader.lookup(b"x", eventual) is None
            return None if reader.has_answer(question) else question

        with _stopped((leader, other)):
            assert not waits(local)
            first = waits(quorum)
            wait_until(lambda: waits(strong), "a lease that was borrowed is over")
            last = waits(strong)
            assert first
            assert last
            assert not reader.has_answer(first)
        for question in (first, last):
            found = reader.answer_to(question).reply
            assert isinstance(found, Found)
            assert found.inode is not None


def _directory_at(level: str, machine: Machine, client: MountClient) -> InodeNumber:
    made = client.mutate(MakeNode(ROOT, level.encode(), InodeNumber(0), _DIRECTORY, 0, 0)).inodes[0]
    assert machine.ask("read-level", f"/{level}", level)["level"] == level
    return made.number


@contextmanager
def _stopped(machines: Sequence[Machine]) -> Iterator[None]:
    pids = [machine.pid for machine in machines]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
        os.waitid(os.P_PID, pid, os.WSTOPPED)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


@contextmanager
def _clocks_off(machines: Sequence[Machine], offset_ns: int) -> Iterator[None]:
    clocks = [machine.clock for machine in machines if machine.clock is not None]
    for clock in clocks:
        set_clock(clock, offset_ns)
    try:
        yield
    finally:
        for clock in clocks:
            set_clock(clock, 0)


@pytest.mark.parametrize("offset_ns", [_TWO_HOURS_NS, -_TWO_HOURS_NS])
@pytest.mark.parametrize("whose", ["leader", "follower"])
def test_a_clock_that_is_two_hours_off(cluster: Cluster, whose: str, offset_ns: int) -> None:
    """Some node says so until it is right, also if the lead moves; all the while no read misses anything."""
    leader, follower, _ = running = _by_role(cluster)
    with MountClient(leader.data) as writer, MountClient(follower.data) as reader:

        def is_alarmed() -> bool:
            name = os.urandom(8).hex().encode()
            assert writer.make(name) == reader.lookup(name)
            return any("DWFS_CLOCK_SKEW" in machine.health_codes() for machine in running)

        with _clocks_off([leader if whose == "leader" else follower], offset_ns):
            wait_until(is_alarmed, "there is an alarm")
        wait_until(lambda: not is_alarmed(), "the alarm is over")


def test_a_slow_clock_prolongs_no_token(cluster: Cluster) -> None:
    """Not even when all clocks are set back."""
    running = _by_role(cluster)
    token = running[0].ask("token create", "--expires", str(_TOKEN_S))["token"]
    with _clocks_off(running, -_TWO_HOURS_NS):
        time.sleep(_TOKEN_S)
        names = ("--name", "late", "--listen", "127.0.0.1:1", "--token", token)
        assert "has expired" in dwd("join", "--data", cluster.root / "late", *names, check=False).stderr


def test_a_wiped_node_is_replaced(cluster: Cluster) -> None:
    """By the documented steps; then the new one has the old one's share of votes and bytes, and another may be lost."""
    wiped, first, second = _by_role(cluster)
    contents = {f"large-{number}": os.urandom(_LARGE_BYTES) for number in range(8)}
    path = first.mount()
    for name, content in contents.items():
        durably(path / name, content)
    wait_until(lambda: first.ask("node ok-to-stop", wiped.name, check=False).get("ok"), "all has two copies", 60)
    wiped.kill()
    for folder in (wiped.data, *wiped.bricks):
        shutil.rmtree(folder)
    new = cluster.machine()
    new.join(first.token())
    new.serve()
    cluster.wait_for_voters(4, first)
    wait_until(
        lambda: "error" not in first.ask("node remove", wiped.name, "--force", "--dry-run", check=False), "it may go"
    )
    assert first.ask("node remove", wiped.name, "--force", "--yes")["standing"] == "removed"
    assert {node["name"] for node in cluster.members(first)} == {first.name, second.name, new.name}
    wait_until(lambda: first.ask("node ok-to-stop", second.name, check=False).get("ok"), "all is healed", 60)
    first.unmount()
    second.kill()
    path = new.mount()
    assert {name: (path / name).read_bytes() for name in contents} == contents
    new.unmount()
    second.serve()
