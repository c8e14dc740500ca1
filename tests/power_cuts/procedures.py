"""Cluster procedures that a single node never runs, performed by the real adapters in a recorded process.

Run this module with the arguments NAME DIRECTORY LOG to perform one. Each is prepared beforehand and checked after
every power cut: whatever it reported as durable must be present, and repeating it must succeed.
"""

import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

import attrs

from dwd.model.errors import CorruptStore
from dwd.model.ids import LogIndex, Term
from dwd.ports import WalEnd
from dwd.raft.types import NOBODY, Manifest
from dwd.storage.metastore.high_water_mark import HighWaterMarkFile
from dwd.storage.metastore.snapshot_files import SnapshotFiles
from dwd.system.host.data_dir import DataDirectory
from dwd.system.pki import certificates
from dwd.system.pki.cluster_dir import ClusterDirectory
from tests.power_cuts.recording import Recorder
from tests.unit.storage.metastore import replica_directory
from tests.unit.storage.metastore.mirrored import Rig
from tests.unit.storage.metastore.snapshot_source import MEMBERS, VOLUME, Source
from tests.unit.system.pki.joining import ONE, SETTINGS, Clock, accepted

DurableCallback = Callable[[int], None]  # called with the number of each step that has become durable, starting at 1


@attrs.frozen
class Procedure:
    """`prepare` and `perform` take a directory. `evaluate` also takes the last step that was durable."""

    prepare: Callable[[Path], None]
    perform: Callable[[Path, DurableCallback], None]
    evaluate: Callable[[Path, int], None]


def _prepare_salvage(path: Path) -> None:
    data_dir = replica_directory.make_replica(path / "data", 20, replica_directory.THREE)
    replica_directory.damage(data_dir, 12)
    data_dir.close()


def _salvage(path: Path, durable: DurableCallback) -> None:
    data_dir = DataDirectory.open(path / "data")
    try:
        recovery = replica_directory.open_replica(data_dir)
    finally:
        data_dir.close()
    assert recovery.base_index + len(recovery.entries) == replica_directory.RECORDS
    assert recovery.hard_state.vote == replica_directory.VOTE
    durable(1)


def _prepare_recovering(path: Path) -> None:
    data_dir = replica_directory.make_replica(path / "data", 20, replica_directory.THREE)
    high_water_mark = HighWaterMarkFile(data_dir.high_water_mark)
    high_water_mark.want(Term(2), sole=False)
    high_water_mark.begin(WalEnd(1, 1 << 20))
    replica_directory.damage(data_dir, 30)
    data_dir.close()


def _recover(path: Path, durable: DurableCallback) -> None:
    data_dir = DataDirectory.open(path / "data")
    try:
        recovery = replica_directory.open_replica(data_dir)
    finally:
        data_dir.close()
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


def _restore(path: Path, durable: DurableCallback) -> None:
    rig = Rig(path, path / "data").open()
    assert rig.recovered > 40
    rig.append()
    rig.close()
    durable(1)


def _snapshots(path: Path) -> SnapshotFiles:
    return SnapshotFiles(path / "a" / "snapshots", path / "a" / "db", VOLUME)


def _prepare_snapshot(path: Path) -> None:
    Source(path / "a").close()


def _take_snapshots(path: Path, durable: DurableCallback) -> None:
    source = Source(path / "a")
    for step in range(1, 5):
        source.take(step, rows=100 * step)
        durable(step)
    source.close()


def _verify_snapshots(path: Path, durable: int) -> None:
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


def _receive(path: Path, durable: DurableCallback) -> None:
    sender, receiver = _snapshots(path), SnapshotFiles(path / "b" / "snapshots", path / "b" / "db", VOLUME)
    manifest = sender.newest()
    assert manifest is not None
    offset = receiver.received(manifest.id)
    while data := sender.read(manifest.id, offset):
        receiver.receive(manifest.id, offset, data)
        offset += len(data)
    receiver.complete(manifest)
    durable(1)


def _verify_receiving(path: Path, durable: int) -> None:
    """A partial download that a power cut has damaged is fetched again, so the second attempt must succeed."""
    receiver = SnapshotFiles(path / "b" / "snapshots", path / "b" / "db", VOLUME)
    assert (receiver.newest() is not None) or not durable
    try:
        _receive(path, lambda _: None)
    except CorruptStore:
        _receive(path, lambda _: None)
    assert receiver.newest() == Manifest(LogIndex(7), Term(3), MEMBERS, _snapshot_id(path))


def _snapshot_id(path: Path) -> bytes:
    manifest = _snapshots(path).newest()
    assert manifest is not None
    return manifest.id


def _create_cluster(path: Path, durable: DurableCallback) -> None:
    cluster_dir = ClusterDirectory(path / "1")
    if not cluster_dir.exists:
        cluster_dir.begin(VOLUME, ONE, SETTINGS, Clock())
    assert cluster_dir.settings() == SETTINGS
    assert cluster_dir.credentials(run=b"", histories=None).node == ONE
    assert cluster_dir.addresses()
    durable(1)


def _prepare_joining(path: Path) -> None:
    ClusterDirectory(path / "1").begin(VOLUME, ONE, SETTINGS, Clock())
    (path / "2").mkdir()


def _join_cluster(path: Path, durable: DurableCallback) -> None:
    first, cluster_dir = ClusterDirectory(path / "1"), ClusterDirectory(path / "2")
    if not cluster_dir.exists:
        cluster_dir.adopt(accepted(first, cluster_dir.joining_request()), SETTINGS)
    assert cluster_dir.settings() == SETTINGS
    assert cluster_dir.credentials(run=b"", histories=None).node != ONE
    assert len(cluster_dir.addresses()) == 2
    durable(1)


def _prepare_rotating(path: Path) -> None:
    ClusterDirectory(path / "1").begin(VOLUME, ONE, SETTINGS, Clock())
    authority = certificates.make_authority(VOLUME, Clock().now_ns())
    (path / "made").write_bytes(authority.certificate + authority.key)


def _rotate(path: Path, durable: DurableCallback) -> None:
    """Perform a node's steps of a CA rotation, resuming from its current state."""
    cluster_dir, authority = ClusterDirectory(path / "1"), certificates.parse_ca((path / "made").read_bytes())
    files, new = cluster_dir.authorities, certificates.fingerprint(authority.certificate)
    assert cluster_dir.credentials(run=b"", histories=None).node == ONE
    if files.find(authority.certificate) is None:
        files.offer(authority)
    durable(1)
    if authority.certificate not in files.trusted():
        files.trust([*files.trusted(), authority.certificate])
    durable(2)
    if files.trusted()[0] != authority.certificate:
        files.sign_with(authority.certificate)
    if files.status(current=True).shows != new:
        cluster_dir.renew(cluster_dir.issuer(VOLUME, Clock()).issue(ONE, cluster_dir.new_request()))
    durable(3)
    if len(files.trusted()) > 1:
        files.trust_only(authority.certificate)
    durable(4)
    assert cluster_dir.credentials(run=b"", histories=None).node == ONE
    assert cluster_dir.issuer(VOLUME, Clock()).ca_key == authority.key


def _verify_rotating(path: Path, durable: int) -> None:
    """Acknowledged steps must persist, because peers rely on them. The certificate in use must stay trusted."""
    cluster_dir, authority = ClusterDirectory(path / "1"), certificates.parse_ca((path / "made").read_bytes())
    new, status = certificates.fingerprint(authority.certificate), cluster_dir.authorities.status(current=True)
    assert status.shows in status.trusted
    assert new in status.holds or durable < 1
    assert new in status.trusted or durable < 2
    assert status.shows == new or durable < 3
    assert status.trusted == (new,) or durable < 4
    _rotate(path, lambda _: None)


def _repeat(perform: Callable[[Path, DurableCallback], None]) -> Callable[[Path, int], None]:
    return lambda path, _: perform(path, lambda _: None)


PROCEDURES: Final[Mapping[str, Procedure]] = {
    "salvage": Procedure(_prepare_salvage, _salvage, _repeat(_salvage)),
    "recover": Procedure(_prepare_recovering, _recover, _repeat(_recover)),
    "restore": Procedure(_prepare_restoring, _restore, _repeat(_restore)),
    "snapshot": Procedure(_prepare_snapshot, _take_snapshots, _verify_snapshots),
    "receive": Procedure(_prepare_receiving, _receive, _verify_receiving),
    "found": Procedure(lambda path: (path / "1").mkdir(), _create_cluster, _repeat(_create_cluster)),
    "join": Procedure(_prepare_joining, _join_cluster, _repeat(_join_cluster)),
    "rotate": Procedure(_prepare_rotating, _rotate, _verify_rotating),
}


def main() -> None:
    """Perform one procedure. The caller records this process."""
    name, directory, log_path = sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])
    recorder = Recorder(log_path, log_path, directory)
    PROCEDURES[name].perform(directory, lambda step: recorder.mark("durable", step))


if __name__ == "__main__":
    main()
