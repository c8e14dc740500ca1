"""Parts of a node's life that no single node has, each done by the real adapters in a process that is recorded.

`python -m tests.power_cuts.acts NAME FOLDER NOTES` does one. Each is prepared before, and is judged after every cut:
what it said was durable must be there, and doing it again must work.
"""

import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

import attrs

from dwd.host.data_dir import DataDirectory
from dwd.metastore.high_water_mark import HighWaterMarkFile
from dwd.metastore.snapshot_files import SnapshotFiles
from dwd.model.errors import CorruptStore
from dwd.model.ids import LogIndex, Term
from dwd.ports import WalEnd
from dwd.raft.types import NOBODY, Manifest
from dwd.security.pki import certificates
from dwd.security.pki.cluster_dir import ClusterDirectory
from tests.power_cuts.recording import Recorder
from tests.unit.metastore import replica_folder
from tests.unit.metastore.mirrored import Rig
from tests.unit.metastore.test_snapshot_files import MEMBERS, VOLUME, Source
from tests.unit.security.pki.test_cluster_dir import ONE, SETTINGS, Clock, accepted

Durable = Callable[[int], None]  # told of each step that is durable, from 1 on


@attrs.frozen
class Act:
    """`prepare` and `perform` take a folder; `judge` takes it, and the last step that was durable."""

    prepare: Callable[[Path], None]
    perform: Callable[[Path, Durable], None]
    judge: Callable[[Path, int], None]


def _prepare_salvage(path: Path) -> None:
    folder = replica_folder.make_replica(path / "data", 20, replica_folder.THREE)
    replica_folder.damage(folder, 12)
    folder.close()


def _salvage(path: Path, durable: Durable) -> None:
    folder = DataDirectory.open(path / "data")
    try:
        recovery = replica_folder.open_replica(folder)
    finally:
        folder.close()
    assert recovery.base_index + len(recovery.entries) == replica_folder.RECORDS
    assert recovery.hard_state.vote == replica_folder.VOTE
    durable(1)


def _prepare_recovering(path: Path) -> None:
    folder = replica_folder.make_replica(path / "data", 20, replica_folder.THREE)
    reach = HighWaterMarkFile(folder.reach)
    reach.want(Term(2), sole=False)
    reach.begin(WalEnd(1, 1 << 20))
    replica_folder.damage(folder, 30)
    folder.close()


def _recover(path: Path, durable: Durable) -> None:
    folder = DataDirectory.open(path / "data")
    try:
        recovery = replica_folder.open_replica(folder)
    finally:
        folder.close()
    assert recovery.base_index + len(recovery.entries) == 29
    assert recovery.hard_state.vote == NOBODY
    assert recovery.hard_state.recovering == recovery.hard_state.term > 2
    durable(1)


def _prepare_restoring(path: Path) -> None:
    rig = Rig.make(path)
    rig.append(20)
    rig.turn()
    rig.append(20)
    rig.flush()
    rig.append(20)
    rig.kill()
    log = next((path / "data" / "wal").glob("*.wal"))
    raw = bytearray(log.read_bytes())
    raw[4096 + 40] ^= 1
    log.write_bytes(raw)


def _restore(path: Path, durable: Durable) -> None:
    rig = Rig(path, path / "data").open()
    assert rig.recovered > 40
    rig.append()
    rig.close()
    durable(1)


def _snapshots(path: Path) -> SnapshotFiles:
    return SnapshotFiles(path / "a" / "snapshots", path / "a" / "db", VOLUME)


def _prepare_snapshot(path: Path) -> None:
    Source(path / "a").close()


def _take_snapshots(path: Path, durable: Durable) -> None:
    source = Source(path / "a")
    for step in range(1, 5):
        source.take(step, rows=100 * step)
        durable(step)
    source.close()


def _judge_snapshots(path: Path, durable: int) -> None:
    newest = _snapshots(path).newest()
    assert newest is not None or not durable
    assert newest is None or newest.index >= durable
    source = Source(path / "a")
    assert source.take(9).index == 9
    source.close()


def _prepare_receiving(path: Path) -> None:
    source = Source(path / "a")
    source.take(7, rows=3000)
    source.close()
    (path / "b").mkdir()


def _receive(path: Path, durable: Durable) -> None:
    giver, taker = _snapshots(path), SnapshotFiles(path / "b" / "snapshots", path / "b" / "db", VOLUME)
    manifest = giver.newest()
    assert manifest is not None
    offset = taker.received(manifest.id)
    while data := giver.read(manifest.id, offset):
        taker.receive(manifest.id, offset, data)
        offset += len(data)
    taker.complete(manifest)
    durable(1)


def _judge_receiving(path: Path, durable: int) -> None:
    """A part that a cut has spoiled is fetched anew: the second time at the latest it is whole."""
    taker = SnapshotFiles(path / "b" / "snapshots", path / "b" / "db", VOLUME)
    assert (taker.newest() is not None) or not durable
    try:
        _receive(path, lambda _: None)
    except CorruptStore:
        _receive(path, lambda _: None)
    assert taker.newest() == Manifest(LogIndex(7), Term(3), MEMBERS, _id(path))


def _id(path: Path) -> bytes:
    manifest = _snapshots(path).newest()
    assert manifest is not None
    return manifest.id


def _found_cluster(path: Path, durable: Durable) -> None:
    folder = ClusterDirectory(path / "1")
    if not folder.exists:
        folder.begin(VOLUME, ONE, SETTINGS, Clock())
    assert folder.settings() == SETTINGS
    assert folder.credentials().node == ONE
    assert folder.addresses()
    durable(1)


def _prepare_joining(path: Path) -> None:
    ClusterDirectory(path / "1").begin(VOLUME, ONE, SETTINGS, Clock())
    (path / "2").mkdir()


def _join_cluster(path: Path, durable: Durable) -> None:
    first, folder = ClusterDirectory(path / "1"), ClusterDirectory(path / "2")
    if not folder.exists:
        folder.adopt(accepted(first, folder.joining_request()), SETTINGS)
    assert folder.settings() == SETTINGS
    assert folder.credentials().node != ONE
    assert len(folder.addresses()) == 2
    durable(1)


def _prepare_rotating(path: Path) -> None:
    ClusterDirectory(path / "1").begin(VOLUME, ONE, SETTINGS, Clock())
    made = certificates.make_authority(VOLUME, Clock().now_ns())
    (path / "made").write_bytes(made.certificate + made.key)


def _rotate(path: Path, durable: Durable) -> None:
    """What a node does for the change of its cluster's authority, from wherever it is."""
    folder, made = ClusterDirectory(path / "1"), certificates.taken_apart((path / "made").read_bytes())
    files, new = folder.authorities, certificates.fingerprint(made.certificate)
    assert folder.credentials().node == ONE
    if files.find(made.certificate) is None:
        files.offer(made)
    durable(1)
    if made.certificate not in files.trusted():
        files.trust([*files.trusted(), made.certificate])
    durable(2)
    if files.trusted()[0] != made.certificate:
        files.sign_with(made.certificate)
    if files.standing(current=True).shows != new:
        folder.renew(folder.issuer(VOLUME, Clock()).issue(ONE, folder.new_request()))
    durable(3)
    if len(files.trusted()) > 1:
        files.trust_only(made.certificate)
    durable(4)
    assert folder.credentials().node == ONE
    assert folder.issuer(VOLUME, Clock()).ca_key == made.key


def _judge_rotating(path: Path, durable: int) -> None:
    """What was acknowledged is so: others go on by it. What they may still show is taken."""
    folder, made = ClusterDirectory(path / "1"), certificates.taken_apart((path / "made").read_bytes())
    new, standing = certificates.fingerprint(made.certificate), folder.authorities.standing(current=True)
    assert standing.shows in standing.trusted
    assert new in standing.holds or durable < 1
    assert new in standing.trusted or durable < 2
    assert standing.shows == new or durable < 3
    assert standing.trusted == (new,) or durable < 4
    _rotate(path, lambda _: None)


def _again(perform: Callable[[Path, Durable], None]) -> Callable[[Path, int], None]:
    return lambda path, _: perform(path, lambda _: None)


ACTS: Final[Mapping[str, Act]] = {
    "salvage": Act(_prepare_salvage, _salvage, _again(_salvage)),
    "recover": Act(_prepare_recovering, _recover, _again(_recover)),
    "restore": Act(_prepare_restoring, _restore, _again(_restore)),
    "snapshot": Act(_prepare_snapshot, _take_snapshots, _judge_snapshots),
    "receive": Act(_prepare_receiving, _receive, _judge_receiving),
    "found": Act(lambda path: (path / "1").mkdir(), _found_cluster, _again(_found_cluster)),
    "join": Act(_prepare_joining, _join_cluster, _again(_join_cluster)),
    "rotate": Act(_prepare_rotating, _rotate, _judge_rotating),
}


def main() -> None:
    """Do one, in a process that is recorded."""
    name, folder, notes = sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])
    recorder = Recorder(notes, notes, folder)
    ACTS[name].perform(folder, lambda step: recorder.mark("durable", step))


if __name__ == "__main__":
    main()
