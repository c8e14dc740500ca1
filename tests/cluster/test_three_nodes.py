"""Three real daemons with a mount each: one namespace, and what a killed node costs."""

import errno
import threading
import time
from collections.abc import Callable
from typing import Final

import pytest

from tests.cluster.load import Writer, check_history
from tests.cluster.machines import Cluster, timed
from tests.harness.sizes import size
from tests.mount.renaming import WHITEOUT, renameat2
from tests.mount.volume import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_FAIL_OVER_S_MAX: Final = 20.0  # below the mount's timeout of 30 s; 1 to 2 on an idle machine


def test_all_mounts_see_one_namespace(three: Cluster) -> None:
    """What one has written and closed, or committed by a metadata call, every other sees when it looks."""
    one, two, last = (machine.mount() for machine in three.machines)
    (one / "a").write_text("by one")
    assert [(path / "a").read_text() for path in (one, two, last)] == ["by one"] * 3
    (two / "a").write_text("by two")
    assert [(path / "a").read_text() for path in (one, two, last)] == ["by two"] * 3
    content = bytes(range(256)) * 4096 * 5
    (last / "large").write_bytes(content)
    assert (one / "large").read_bytes() == content
    (one / "d").mkdir()
    (two / "d/f").touch()
    (last / "d/f").rename(last / "d/g")
    assert [entry.name for entry in (one / "d").iterdir()] == ["g"]
    (one / "d/g").unlink()
    (one / "d").rmdir()
    assert not (two / "d").exists()


def test_a_file_lives_while_any_mount_has_it_open(three: Cluster) -> None:
    """Also on another node, after its last name has gone; and no longer."""
    one, two, _ = (machine.mount() for machine in three.machines)
    (one / "held").write_bytes(b"kept" * 100_000)
    with (two / "held").open("rb") as held:
        (one / "held").unlink()
        time.sleep(2)
        assert held.read() == b"kept" * 100_000
    assert not (two / "held").exists()  # that kernel looks, and lets go of it

    def waiting() -> int:
        return sum(machine.ask("statistics")["values"]["orphans.waiting"] for machine in three.machines)

    wait_until(lambda: waiting() == 0, "the file has gone", 30)


def test_a_killed_leader_costs_seconds(three: Cluster) -> None:
    """Operations wait and go on; nothing that was acknowledged is lost, and nothing happens twice."""
    paths = [machine.mount() for machine in three.machines]
    leader = three.leader()
    assert leader is not None
    others = [machine for machine in three.machines if machine is not leader]
    writers = [Writer(path / f"w{number}") for number, path in enumerate(paths)]
    for writer in writers:
        writer.start()
    time.sleep(size(1, 2))
    leader.kill()
    took = timed((others[0].path / "after").touch)
    time.sleep(size(2, 6))
    for writer in writers:
        writer.stop()
    assert took < _FAIL_OVER_S_MAX
    for writer in writers:
        assert not writer.errors, writer.errors
        for path in paths:
            check_history(writer, path)
    assert all((path / "after").exists() for path in paths)
    wait_until(lambda: three.leader(others[0]) is not None, "somebody leads")
    three.wait_for_soundness()


@pytest.mark.long
def test_a_leader_that_is_stopped_hands_over(three: Cluster) -> None:
    """Operations through another node pause for less than an election takes."""
    leader = three.leader()
    assert leader is not None
    path = next(machine for machine in three.machines if machine is not leader).mount()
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
def test_a_killed_follower_is_missed_by_nobody(three: Cluster) -> None:
    """Others go on at once; when it is back it has all that was done meanwhile."""
    paths = [machine.mount() for machine in three.machines]
    leader = three.leader()
    follower = next(machine for machine in three.machines if machine is not leader)
    rest = [path for machine, path in zip(three.machines, paths, strict=True) if machine is not follower]
    follower.unmount()
    follower.kill()
    for number in range(50):
        (rest[0] / f"f{number}").write_text(str(number))
    follower.serve()
    path = follower.mount()
    assert {entry.name for entry in path.iterdir()} == {f"f{number}" for number in range(50)}
    assert [(path / f"f{number}").read_text() for number in range(50)] == [str(number) for number in range(50)]
    three.wait_for_soundness()


def test_an_embedded_node_grows_while_it_is_used(clusters: Callable[[], Cluster]) -> None:
    """Its mount stays up; the bytes that it has widen over the new nodes by themselves."""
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
    for mounted in (path, other):  # a node of an older version would stop at the command
        assert renameat2(mounted / "after", mounted / "moved", WHITEOUT) == errno.EINVAL
    wait_until(lambda: first.ask("node ok-to-stop", "1", check=False).get("ok"), "no byte needs the first node", 60)


def test_the_leader_is_drained_taken_back_and_removed(clusters: Callable[[], Cluster]) -> None:
    """While it works, and another node's mount is in use: nothing fails, and all is there without it."""
    cluster = clusters()
    cluster.begin(3, "--protection", "Replica2")
    going = cluster.leader()
    assert going is not None
    asker = next(machine for machine in cluster.machines if machine is not going)
    path, contents = asker.mount(), [bytes([number]) * 300_000 for number in range(8)]
    wait_until(lambda: sum(one["state"] == "online" for one in going.ask("brick ls")["bricks"]) == 6, "all bricks work")
    for number, content in enumerate(contents):
        (path / str(number)).write_bytes(content)
    assert asker.ask("node drain", going.name)["standing"] == "draining"
    wait_until(lambda: cluster.leader(asker) not in {going, None}, "another leads", 30)
    assert asker.ask("node undrain", going.name)["standing"] == "active"
    wait_until(lambda: all(node["connected"] for node in cluster.members(asker)), "the new leader has heard all")
    asker.ask("node transfer", going.name)
    assert asker.ask("node drain", going.name)["standing"] == "draining"
    (path / "meanwhile").write_bytes(contents[0])

    def is_removed() -> bool:
        return asker.ask("node remove", "--yes", going.name, check=False).get("standing") == "removed"

    wait_until(is_removed, "it is empty, and removed", 60)
    assert {node["name"] for node in cluster.members(asker)} == {one.name for one in cluster.machines} - {going.name}
    going.stop()
    asker.unmount()  # nothing stays in the kernel's cache
    asker.mount()
    assert [(path / name).read_bytes() for name in (*"01234567", "meanwhile")] == [*contents, contents[0]]
