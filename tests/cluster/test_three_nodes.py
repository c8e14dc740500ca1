"""Three real daemons with one mount each: a shared namespace, and the effect of losing a node."""

import threading
import time
from collections.abc import Callable
from typing import Final

import pytest

from tests.cluster.load import Writer, check_history
from tests.cluster.machines import Cluster, timed
from tests.harness.sizes import size
from tests.harness.time_limits import time_limit
from tests.mount.renameat2 import WHITEOUT, renameat2
from tests.mount.volume import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_FAILOVER_S_MAX: Final = 20.0  # below the mount's timeout of 30 s; 1 to 2 on an idle machine


@pytest.mark.long
def test_all_mounts_see_one_namespace(three_nodes: Cluster) -> None:
    """Closed files and committed metadata changes are visible on every other mount."""
    path, second, last = (machine.mount() for machine in three_nodes.machines)
    (path / "a").write_text("by one")
    assert [(path / "a").read_text() for path in (path, second, last)] == ["by one"] * 3
    (second / "a").write_text("by two")
    assert [(path / "a").read_text() for path in (path, second, last)] == ["by two"] * 3
    content = bytes(range(256)) * 4096 * 5
    (last / "large").write_bytes(content)
    assert (path / "large").read_bytes() == content
    (path / "d").mkdir()
    (second / "d/f").touch()
    (last / "d/f").rename(last / "d/g")
    assert [entry.name for entry in (path / "d").iterdir()] == ["g"]
    (path / "d/g").unlink()
    (path / "d").rmdir()
    assert not (second / "d").exists()


@pytest.mark.long
def test_a_file_lives_while_any_mount_has_it_open(three_nodes: Cluster) -> None:
    """An unlinked file stays readable on another node, and is deleted once it is closed there."""
    path, second, _ = (machine.mount() for machine in three_nodes.machines)
    (path / "held").write_bytes(b"kept" * 100_000)
    with (second / "held").open("rb") as held:
        (path / "held").unlink()
        time.sleep(2)
        assert held.read() == b"kept" * 100_000
    assert not (second / "held").exists()  # the lookup makes that kernel forget the inode

    def waiting() -> int:
        return sum(machine.request("statistics")["values"]["orphans.waiting"] for machine in three_nodes.machines)

    wait_until(lambda: waiting() == 0, "the file is deleted", 30)


def test_operations_resume_within_seconds_after_the_leader_is_killed(three_nodes: Cluster) -> None:
    """No acknowledged operation is lost or applied twice."""
    paths = [machine.mount() for machine in three_nodes.machines]
    leader = three_nodes.leader()
    assert leader is not None
    others = [machine for machine in three_nodes.machines if machine is not leader]
    writers = [Writer(path / f"w{number}") for number, path in enumerate(paths)]
    for writer in writers:
        writer.start()
    time.sleep(size(1, 2))
    leader.kill()
    took = timed((others[0].path / "after").touch)
    time.sleep(size(2, 6))
    for writer in writers:
        writer.stop()
    assert took < time_limit(_FAILOVER_S_MAX)
    for writer in writers:
        assert not writer.errors, writer.errors
        for path in paths:
            check_history(writer, path)
    assert all((path / "after").exists() for path in paths)
    wait_until(lambda: three_nodes.leader(others[0]) is not None, "there is a leader")
    three_nodes.wait_for_clean_fsck()


@pytest.mark.long
def test_a_stopping_leader_transfers_leadership(three_nodes: Cluster) -> None:
    """Operations through another node continue without an error."""
    leader = three_nodes.leader()
    assert leader is not None
    path = next(machine for machine in three_nodes.machines if machine is not leader).mount()
    ends = [time.monotonic()]
    stopping = threading.Event()

    def make() -> None:
        while not stopping.is_set():
            (path / f"f{len(ends)}").touch()
            ends.append(time.monotonic())

    maker = threading.Thread(target=make)
    maker.start()
    time.sleep(2)
    leader.stop()
    time.sleep(3)
    stopping.set()
    maker.join(30)
    assert "is now the leader" in leader.log
    assert len(list(path.iterdir())) == len(ends) - 1


@pytest.mark.long
def test_a_killed_follower_blocks_nothing_and_catches_up(three_nodes: Cluster) -> None:
    paths = [machine.mount() for machine in three_nodes.machines]
    leader = three_nodes.leader()
    follower = next(machine for machine in three_nodes.machines if machine is not leader)
    other_paths = [path for machine, path in zip(three_nodes.machines, paths, strict=True) if machine is not follower]
    follower.unmount()
    follower.kill()
    for number in range(50):
        (other_paths[0] / f"f{number}").write_text(str(number))
    follower.serve()
    path = follower.mount()
    assert {entry.name for entry in path.iterdir()} == {f"f{number}" for number in range(50)}
    assert [(path / f"f{number}").read_text() for number in range(50)] == [str(number) for number in range(50)]
    three_nodes.wait_for_clean_fsck()


@pytest.mark.long
def test_an_embedded_node_grows_while_it_is_used(clusters: Callable[[], Cluster]) -> None:
    """The mount stays up, and the existing data spreads to the new nodes automatically."""
    cluster = clusters()
    first = cluster.machine()
    path = first.mount()
    writer = Writer(path / "w")
    (path / "before").write_bytes(b"before" * 500_000)
    writer.start()
    for _ in range(2):
        cluster.grow()
    cluster.wait_for_voters(3)
    other = cluster.machines[2].mount()
    assert (other / "before").read_bytes() == b"before" * 500_000
    writer.stop()
    assert not writer.errors, writer.errors
    check_history(writer, other)
    (other / "after").write_text("after")
    assert (path / "after").read_text() == "after"
    assert renameat2(other / "after", other / "moved", WHITEOUT) == 0
    assert ((path / "after").is_char_device(), (path / "moved").read_text()) == (True, "after")
    wait_until(
        lambda: first.request("node ok-to-stop", "1", check=False).get("ok"), "no data depends on the first node", 60
    )


def test_the_leader_can_be_drained_undrained_and_removed(clusters: Callable[[], Cluster]) -> None:
    """A mount on another node is in use meanwhile. No operation fails, and all data remains readable."""
    cluster = clusters()
    cluster.begin(3, "--protection", "Replica2")
    leaving = cluster.leader()
    assert leaving is not None
    other = next(machine for machine in cluster.machines if machine is not leaving)
    path, contents = other.mount(), [bytes([number]) * 300_000 for number in range(8)]
    wait_until(
        lambda: sum(row["state"] == "online" for row in leaving.request("brick ls")["bricks"]) == 6,
        "all bricks are online",
    )
    for number, content in enumerate(contents):
        (path / str(number)).write_bytes(content)
    assert other.request("node drain", leaving.name)["standing"] == "draining"
    wait_until(lambda: cluster.leader(other) not in {leaving, None}, "another node is the leader", time_limit(30))
    assert other.request("node undrain", leaving.name)["standing"] == "active"
    wait_until(
        lambda: all(node["connected"] for node in cluster.members(other)), "the new leader is connected to all nodes"
    )
    other.request("node transfer", leaving.name)
    assert other.request("node drain", leaving.name)["standing"] == "draining"
    (path / "meanwhile").write_bytes(contents[0])

    def is_removed() -> bool:
        return other.request("node remove", "--yes", leaving.name, check=False).get("standing") == "removed"

    wait_until(is_removed, "the node is drained and removed", 60)
    assert {node["name"] for node in cluster.members(other)} == {machine.name for machine in cluster.machines} - {
        leaving.name
    }
    leaving.stop()
    other.unmount()  # drops the kernel's cache
    other.mount()
    assert [(path / name).read_bytes() for name in (*"01234567", "meanwhile")] == [*contents, contents[0]]
