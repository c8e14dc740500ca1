"""Corruption found on any node is repaired. A damaged log loses no entry, and suspends a vote only briefly."""

import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from dwd.model.errors import DwError
from tests.cluster.machines import Cluster, Machine
from tests.harness.sizes import LONG, sampled
from tests.mount.volume import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_PAGE_BYTES = 4096
_HEADER_BYTES = 4096  # of a shard file


@pytest.mark.long
def test_the_leader_repairs_a_corrupt_shard_that_a_follower_reads(three_nodes: Cluster) -> None:
    """The read returns the correct data, and the shard is repaired soon afterward."""
    leader = three_nodes.leader()
    assert leader is not None
    followers = [machine for machine in three_nodes.machines if machine is not leader]
    content = bytes(range(256)) * 4096 * 3
    (leader.mount() / "file").write_bytes(content)
    leader.unmount()  # flushes all data
    damaged = [path for machine in followers for path in _shards(machine)]
    assert damaged
    intact = {path: path.read_bytes() for path in damaged}
    for path in damaged:
        _flip(path, 100)
    before = leader.request("heal status")["mended"]
    detected = 0
    for follower in followers:
        assert (follower.mount() / "file").read_bytes() == content
        detected += follower.request("statistics")["values"]["segments.damaged"]
    assert detected, "no read has detected the corruption"
    wait_until(lambda: leader.request("heal status")["mended"] > before, "the leader has repaired a shard", 30)
    assert any(path.exists() and path.read_bytes() == intact[path] for path in damaged)
    leader.request("fsck", check=False)  # it reads and reports the rest
    three_nodes.wait_for_clean_fsck()


def _flip_log(wal: Path) -> None:
    """Flip a bit in every third page from the middle on, so that no intact run is long enough to keep."""
    path = max(wal.glob("*.wal"))
    raw = bytearray(path.read_bytes())
    used = len(raw.rstrip(b"\0"))
    assert used > 16 * _PAGE_BYTES
    for page in range(used // 2 // _PAGE_BYTES, used // _PAGE_BYTES + 1, 3):
        offset = page * _PAGE_BYTES + 60
        raw[offset] ^= 4
    # The last record too, whatever the state store has applied. In a record of 80 bytes this is the byte that was
    # changed above, so it takes another bit.
    raw[used - 20] ^= 8
    path.write_bytes(raw)


def _truncate_log(wal: Path) -> None:
    path = max(wal.glob("*.wal"))
    raw = path.read_bytes()
    path.write_bytes(raw[: len(raw.rstrip(b"\0")) // 2])


@pytest.mark.parametrize("damage", sampled([_flip_log, _truncate_log, shutil.rmtree], 3), ids=["flip", "cut", "delete"])
def test_a_node_whose_log_is_damaged_votes_again(three_nodes: Cluster, damage: Callable[[Path], None]) -> None:
    """A follower (long run only), then a leader: it returns without a vote, recovers, and then completes a quorum."""
    survivor, victim, other = three_nodes.machines
    survivor.mount()
    written: dict[str, bytes] = {}
    for attempt, is_leader in enumerate((False, True) if LONG else (True,), 1):
        _make_leader(three_nodes, victim if is_leader else survivor)
        _write(survivor, written, 30)
        victim.kill()
        damage(victim.data / "wal")
        _write(survivor, written, 30)
        victim.serve()
        assert victim.log.count("will not vote until") == attempt
        wait_until(lambda: _has_recovered(victim), "the node has recovered", 60)
        other.kill()
        victim.mount()
        _write(victim, written, 10)  # the quorum needs this node's vote
        for machine in (survivor, victim):
            assert {path.name: path.read_bytes() for path in machine.path.iterdir()} == written
        victim.unmount()
        other.serve()
        three_nodes.wait_for_voters(3)
        assert "DWFS_NODE_RECOVERING" not in _codes(victim)
    three_nodes.wait_for_clean_fsck()


@pytest.mark.long
def test_no_leader_is_elected_while_a_majority_of_logs_is_damaged(three_nodes: Cluster) -> None:
    """Each node reports it. Once one log is restored, the cluster resumes without data loss."""
    victims = three_nodes.machines[1:]
    survivor = three_nodes.machines[0]
    written: dict[str, bytes] = {}
    survivor.mount()
    _write(survivor, written, 30)
    for victim in victims:
        victim.kill()
        for name in ("wal", "store"):
            shutil.copytree(victim.data / name, victim.root / f"copy-{victim.name}" / name)
        shutil.rmtree(victim.data / "wal")
        victim.serve()
    both = {"DWFS_NODE_RECOVERING", "DWFS_NO_LEADER"}
    wait_until(lambda: all(_codes(victim) >= both for victim in victims), "both nodes report it", 60)
    wait_until(lambda: "DWFS_NO_LEADER" in _codes(survivor), "there is no leader", 60)
    first = victims[0]
    first.kill()
    for name in ("wal", "store"):
        shutil.rmtree(first.data / name)
        shutil.copytree(first.root / f"copy-{first.name}" / name, first.data / name)
    first.serve()
    wait_until(lambda: all(_has_recovered(victim) for victim in victims), "both nodes have recovered", 60)
    _write(survivor, written, 10)
    for machine in three_nodes.machines:
        if machine is not survivor:
            machine.mount()
        assert {path.name: path.read_bytes() for path in machine.path.iterdir()} == written
    three_nodes.wait_for_clean_fsck()


def _make_leader(cluster: Cluster, machine: Machine) -> None:
    node = str(cluster.machines.index(machine) + 1)

    def is_leader() -> bool:
        leader = cluster.leader()
        if leader not in {None, machine}:
            leader.request("node transfer", node, check=False)
        return leader is machine

    wait_until(is_leader, f"node {node} is the leader", 60)


def _write(machine: Machine, written: dict[str, bytes], count: int) -> None:
    """Write `count` more files, each of which is durable once it is closed."""
    for number in range(len(written), len(written) + count):
        name, content = f"{number}", f"{number} {machine.name}".encode() * 200
        (machine.path / name).write_bytes(content)
        written[name] = content


def _has_recovered(machine: Machine) -> bool:
    """Return whether the node votes again."""
    with suppress(OSError, DwError):
        return machine.values()["log.recovering"] == 0
    return False


def _codes(machine: Machine) -> set[str]:
    return {row["code"] for row in machine.request("health", check=False)["codes"]}


def _shards(machine: Machine) -> list[Path]:
    """Return the paths of a node's data shards, without parity shards."""
    found = [path for brick in machine.bricks for path in (brick / "shards").rglob("*.?")]
    return [path for path in found if path.is_file() and path.suffix in {".0", ".1"}]


def _flip(path: Path, offset: int) -> None:
    """Flip a bit in a shard's body."""
    with path.open("r+b") as file:
        file.seek(_HEADER_BYTES + offset)
        byte = file.read(1)[0]
        file.seek(_HEADER_BYTES + offset)
        file.write(bytes([byte ^ 1]))
