"""Three real daemons with adjustable clocks: read levels, clock skew, and the replacement of a wiped node."""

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
_LARGE_BYTES: Final = 300_000  # too large for the log, so stored on bricks


@pytest.fixture(scope="module")
def cluster(shared_clusters: Callable[[], Cluster]) -> Cluster:
    """A shared cluster. Every test leaves three running voters."""
    cluster = shared_clusters()
    cluster.own_clocks = True
    cluster.begin(3, "--protection", "Replica2")
    return cluster


def _by_role(cluster: Cluster) -> tuple[Machine, Machine, Machine]:
    """Return the leader and both followers."""
    running = [machine for machine in cluster.machines if machine.is_listening]
    leader = cluster.leader(running[0])  # waits for an election
    assert leader is not None
    machine, other = (machine for machine in running if machine is not leader)
    return leader, machine, other


def test_only_strong_and_quorum_reads_wait_for_a_majority(cluster: Cluster) -> None:
    """On a follower, strong and quorum reads are never stale. Local and eventual reads do not wait."""
    leader, follower, other = _by_role(cluster)
    with MountClient(leader.data) as writer, MountClient(follower.data) as reader:
        strong, quorum, local, eventual = (
            _make_directory_with_level(level, leader, writer) for level in ("strong", "quorum", "local", "eventual")
        )
        for number in range(20):
            for directory in (strong, quorum):
                assert writer.make(b"%d" % number, directory) == reader.lookup(b"%d" % number, directory)
        reader.lookup(b"x", local)  # lets this node learn its lag

        def pending_lookup(directory: InodeNumber) -> int | None:
            """Send a lookup, and return its ID if it is still pending after a later one has completed."""
            correlation = reader.send(Lookup(directory, b"0"))
            assert reader.lookup(b"x", eventual) is None
            return None if reader.has_response(correlation) else correlation

        with _stopped((leader, other)):
            assert not pending_lookup(local)
            first = pending_lookup(quorum)
            wait_until(lambda: pending_lookup(strong), "the borrowed read lease has expired")
            last = pending_lookup(strong)
            assert first
            assert last
            assert not reader.has_response(first)
        for correlation in (first, last):
            found = reader.wait_for_reply(correlation).reply
            assert isinstance(found, Found)
            assert found.inode is not None


def _make_directory_with_level(level: str, machine: Machine, client: MountClient) -> InodeNumber:
    made = client.mutate(MakeNode(ROOT, level.encode(), InodeNumber(0), _DIRECTORY, 0, 0)).inodes[0]
    assert machine.request("read-level", f"/{level}", level)["level"] == level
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
def _skewed_clocks(machines: Sequence[Machine], offset_ns: int) -> Iterator[None]:
    clocks = [machine.clock for machine in machines if machine.clock is not None]
    for clock in clocks:
        set_clock(clock, offset_ns)
    try:
        yield
    finally:
        for clock in clocks:
            set_clock(clock, 0)


@pytest.mark.long
@pytest.mark.parametrize("offset_ns", [_TWO_HOURS_NS, -_TWO_HOURS_NS])
@pytest.mark.parametrize("whose", ["leader", "follower"])
def test_clock_skew_is_reported_and_causes_no_stale_reads(cluster: Cluster, whose: str, offset_ns: int) -> None:
    """Some node reports a two-hour skew until it is corrected, even if leadership moves."""
    leader, follower, _ = running = _by_role(cluster)
    with MountClient(leader.data) as writer, MountClient(follower.data) as reader:

        def is_alarmed() -> bool:
            name = os.urandom(8).hex().encode()
            assert writer.make(name) == reader.lookup(name)
            return any("DWFS_CLOCK_SKEW" in machine.health_codes() for machine in running)

        with _skewed_clocks([leader if whose == "leader" else follower], offset_ns):
            wait_until(is_alarmed, "there is an alarm")
        wait_until(lambda: not is_alarmed(), "the alarm clears")


@pytest.mark.long
def test_setting_all_clocks_back_does_not_extend_a_join_token(cluster: Cluster) -> None:
    running = _by_role(cluster)
    token = running[0].request("token create", "--expires", str(_TOKEN_S))["token"]
    with _skewed_clocks(running, -_TWO_HOURS_NS):
        time.sleep(_TOKEN_S)
        names = ("--name", "late", "--listen", "127.0.0.1:1", "--token", token)
        assert "has expired" in dwd("join", "--data", cluster.root / "late", *names, check=False).stderr


@pytest.mark.long
def test_a_wiped_node_is_replaced(cluster: Cluster) -> None:
    """After the documented steps, the new node has the old one's vote and data, and another node may fail."""
    wiped, first, second = _by_role(cluster)
    contents = {f"large-{number}": os.urandom(_LARGE_BYTES) for number in range(8)}
    path = first.mount()
    for name, content in contents.items():
        durably(path / name, content)
    wait_until(
        lambda: first.request("node ok-to-stop", wiped.name, check=False).get("ok"), "all data has two copies", 60
    )
    wiped.kill()
    for directory in (wiped.data, *wiped.bricks):
        shutil.rmtree(directory)
    new = cluster.machine()
    new.join(first.token())
    new.serve()
    cluster.wait_for_voters(4, first)
    wait_until(
        lambda: "error" not in first.request("node remove", wiped.name, "--force", "--dry-run", check=False),
        "the node can be removed",
    )
    assert first.request("node remove", wiped.name, "--force", "--yes")["standing"] == "removed"
    assert {node["name"] for node in cluster.members(first)} == {first.name, second.name, new.name}
    wait_until(lambda: first.request("node ok-to-stop", second.name, check=False).get("ok"), "healing is complete", 60)
    first.unmount()
    second.kill()
    path = new.mount()
    assert {name: (path / name).read_bytes() for name in contents} == contents
    new.unmount()
    second.serve()
