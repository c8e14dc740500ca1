"""Damage that any node meets is mended, whoever leads. A damaged log costs no entry, and a vote for a while only."""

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
_HEADER_BYTES = 4096  # of a shard's file, before its body


def test_what_a_follower_meets_the_leader_mends(three: Cluster) -> None:
    """A bad shard that a read through a follower's mount runs into: the bytes are right, and soon the shard is, too."""
    leader = three.leader()
    assert leader is not None
    followers = [machine for machine in three.machines if machine is not leader]
    content = bytes(range(256)) * 4096 * 3
    (leader.mount() / "file").write_bytes(content)
    leader.unmount()  # all of it is stored
    damaged = [path for machine in followers for path in _shards(machine)]
    assert damaged
    sound = {path: path.read_bytes() for path in damaged}
    for path in damaged:
        _flip(path, 100)
    before = leader.ask("heal status")["mended"]
    met = 0
    for follower in followers:
        assert (follower.mount() / "file").read_bytes() == content
        met += follower.ask("statistics")["values"]["segments.damaged"]
    assert met, "no read has met any of the damage"
    wait_until(lambda: leader.ask("heal status")["mended"] > before, "the leader has mended something", 30)
    assert any(path.exists() and path.read_bytes() == sound[path] for path in damaged)
    three.wait_for_soundness()  # fsck reads the rest


def _flip_log(wal: Path) -> None:
    """One bit in each third page from the middle on: no part behind is as long as what must stay."""
    path = max(wal.glob("*.wal"))
    raw = bytearray(path.read_bytes())
    used = len(raw.rstrip(b"\0"))
    assert used > 16 * _PAGE_BYTES
    for page in range(used // 2 // _PAGE_BYTES, used // _PAGE_BYTES + 1, 3):
        at = page * _PAGE_BYTES + 60
        raw[at] ^= 4
    raw[used - 20] ^= 4  # in the last record, whatever the state store has
    path.write_bytes(raw)


def _cut_log(wal: Path) -> None:
    path = max(wal.glob("*.wal"))
    raw = path.read_bytes()
    path.write_bytes(raw[: len(raw.rstrip(b"\0")) // 2])


@pytest.mark.parametrize("damage", sampled([_flip_log, _cut_log, shutil.rmtree], 3), ids=["flip", "cut", "delete"])
def test_a_node_whose_log_is_damaged_votes_again(three: Cluster, damage: Callable[[Path], None]) -> None:
    """A follower (long run only), then a leader: it returns without a vote, recovers, and then completes a quorum."""
    keeper, victim, other = three.machines
    keeper.mount()
    written: dict[str, bytes] = {}
    for times, leads in enumerate((False, True) if LONG else (True,), 1):
        _let_lead(three, victim if leads else keeper)
        _write(keeper, written, 30)
        victim.kill()
        damage(victim.data / "wal")
        _write(keeper, written, 30)
        victim.serve()
        assert victim.log.count("will not vote until") == times
        wait_until(lambda: _has_all_back(victim), "it has all back", 60)
        other.kill()
        victim.mount()
        _write(victim, written, 10)  # it takes two
        for machine in (keeper, victim):
            assert {path.name: path.read_bytes() for path in machine.path.iterdir()} == written
        victim.unmount()
        other.serve()
        three.wait_for_voters(3)
        assert "DWFS_NODE_RECOVERING" not in _codes(victim)
    three.wait_for_soundness()


@pytest.mark.long
def test_while_most_logs_are_damaged_nobody_leads(three: Cluster) -> None:
    """Each says so; with one of them as it was before the damage all goes on, and nothing is lost."""
    victims = three.machines[1:]
    keeper = three.machines[0]
    written: dict[str, bytes] = {}
    keeper.mount()
    _write(keeper, written, 30)
    for victim in victims:
        victim.kill()
        for name in ("wal", "store"):
            shutil.copytree(victim.data / name, victim.root / f"copy-{victim.name}" / name)
        shutil.rmtree(victim.data / "wal")
        victim.serve()
    both = {"DWFS_NODE_RECOVERING", "DWFS_NO_LEADER"}
    wait_until(lambda: all(_codes(victim) >= both for victim in victims), "they say so", 60)
    wait_until(lambda: "DWFS_NO_LEADER" in _codes(keeper), "nobody leads", 60)
    first = victims[0]
    first.kill()
    for name in ("wal", "store"):
        shutil.rmtree(first.data / name)
        shutil.copytree(first.root / f"copy-{first.name}" / name, first.data / name)
    first.serve()
    wait_until(lambda: all(_has_all_back(victim) for victim in victims), "they have all back", 60)
    _write(keeper, written, 10)
    for machine in three.machines:
        if machine is not keeper:
            machine.mount()
        assert {path.name: path.read_bytes() for path in machine.path.iterdir()} == written
    three.wait_for_soundness()


def _let_lead(cluster: Cluster, machine: Machine) -> None:
    node = str(cluster.machines.index(machine) + 1)

    def leads() -> bool:
        leader = cluster.leader()
        if leader not in {None, machine}:
            leader.ask("node transfer", node, check=False)
        return leader is machine

    wait_until(leads, f"node {node} leads", 60)


def _write(machine: Machine, written: dict[str, bytes], count: int) -> None:
    """So many files more, each durable when it is closed."""
    for number in range(len(written), len(written) + count):
        name, content = f"{number}", f"{number} {machine.name}".encode() * 200
        (machine.path / name).write_bytes(content)
        written[name] = content


def _has_all_back(machine: Machine) -> bool:
    """Whether it votes."""
    with suppress(OSError, DwError):
        return machine.values()["log.recovering"] == 0
    return False


def _codes(machine: Machine) -> set[str]:
    return {row["code"] for row in machine.ask("health", check=False)["codes"]}


def _shards(machine: Machine) -> list[Path]:
    """On the bricks of a node: of data, not of parity."""
    found = [path for brick in machine.bricks for path in (brick / "shards").rglob("*.?")]
    return [path for path in found if path.is_file() and path.suffix in {".0", ".1"}]


def _flip(path: Path, at: int) -> None:
    """Change a byte of its body."""
    with path.open("r+b") as file:
        file.seek(_HEADER_BYTES + at)
        byte = file.read(1)[0]
        file.seek(_HEADER_BYTES + at)
        file.write(bytes([byte ^ 1]))
