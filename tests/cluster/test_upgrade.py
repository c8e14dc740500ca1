"""Upgrade, rollback and finalization, with the previous release's own code on the other side."""

import json
import shutil
import sqlite3
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from dwd.model.cluster_version import NEWEST
from dwd.system.host.data_dir import DataDirectory, read_identity
from tests.cluster.machines import Cluster, Machine
from tests.harness.versions import Release, create_baseline_volume
from tests.integration.daemon import Daemon
from tests.integration.mount_client import MountClient
from tests.mount.volume import dwd, run_admin_command, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_PENDING = "DWFS_UPGRADE_PENDING"
_REFUSED = 3
_CONTENT = bytes(range(256)) * 1024


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Release:
    """The previous release."""
    return Release.extract(tmp_path_factory.mktemp("release"))


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[Daemon]:
    """A standalone node with metadata mirrors, not yet started."""
    made = Daemon(tmp_path / "data", ("--metadata-mirrors", "2"))
    yield made
    made.end()


def _start_release(release: Release, daemon: Daemon) -> None:
    daemon.process = release.spawn(daemon.log_path, "serve", "--data", daemon.data, *daemon.options)
    wait_until(lambda: not daemon.is_alive() or daemon.serves(), "the release serves")
    assert daemon.is_alive(), daemon.log()


def _serve_release(release: Release, machine: Machine) -> None:
    machine.daemon = release.spawn(machine.root / f"{machine.name}.log", "serve", "--data", machine.data)
    machine.wait_until_listening()


def _join_release(release: Release, machine: Machine, token: str) -> subprocess.CompletedProcess[str]:
    names = ("--name", machine.name, "--listen", machine.address, "--token", token)
    bricks = [argument for brick in machine.bricks for argument in ("--brick", brick)]
    return release.run("join", "--json", "--data", machine.data, *names, *bricks)


def _write(data: Path, name: bytes) -> None:
    with MountClient(data) as client:
        client.store(client.make(name).number, 0, _CONTENT, durable=True)
        client.goodbye()


def _check(data: Path, *names: bytes) -> None:
    with MountClient(data) as client:
        for name in names:
            inode = client.lookup(name)
            assert inode is not None
            assert client.read_all(inode.number) == _CONTENT
        client.goodbye()


def _files(data: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in data.rglob("*") if path.is_file()}


def _assert_refused(release: Release, data: Path, command: str = "serve", code: str = "format-too-new") -> None:
    before = _files(data)
    done = release.run(command, "--json", "--data", data)
    assert (done.returncode, json.loads(done.stdout)["error"]["code"]) == (_REFUSED, code)
    assert "Traceback" not in done.stderr
    assert _files(data) == before


def _identity_version(data: Path) -> int:
    identity = read_identity(data)
    assert identity is not None
    return identity.version


def _supports(machine: Machine) -> list[int | None]:
    return [row["supports"] for row in machine.request("upgrade status")["nodes"]]


@pytest.mark.parametrize("end", [Daemon.kill, pytest.param(Daemon.stop, marks=pytest.mark.long)])
def test_a_single_node_rolls_back_until_finalized(
    release: Release, daemon: Daemon, end: Callable[[Daemon], object]
) -> None:
    """After finalizing, the release refuses the volume and its mirrors without modifying them."""
    data = daemon.data
    _start_release(release, daemon)
    _write(data, b"release")
    wait_until(lambda: run_admin_command(data, "status")["metadata_mirrors"] == "2 of 2", "the mirrors are complete")
    end(daemon)

    daemon.start()
    _write(data, b"new")
    health = run_admin_command(data, "health detail")
    (finding,) = health["findings"]
    assert (health["status"], finding["code"]) == ("ok", _PENDING)
    assert "cluster-wide file locks" in finding["evidence"]
    assert run_admin_command(data, "upgrade finalize", check=False)["error"]["code"] == "not-confirmed"
    assert run_admin_command(data, "upgrade finalize", "--dry-run")["can_finalize"]
    end(daemon)

    _start_release(release, daemon)
    _check(data, b"release", b"new")
    end(daemon)

    daemon.start()
    report = run_admin_command(data, "upgrade finalize", "--yes")
    end(daemon)
    assert (report["changed"], report["cluster_version"]) == (True, NEWEST)
    _assert_refused(release, data)
    (data / "identity").unlink()
    (data / "mirrors").unlink()
    _assert_refused(release, data, code="volume-mismatch")  # it does not know the audit directory
    shutil.move(data / "audit", data.with_name("audit"))
    for name in ("alerts", "alerts.new", "baselines"):  # nor these, which appear with time
        (data / name).unlink(missing_ok=True)
    _assert_refused(release, data)  # it would otherwise restore the volume from a mirror
    shutil.move(data.with_name("audit"), data / "audit")

    daemon.start()
    _check(data, b"release", b"new")
    assert run_admin_command(data, "status")["cluster_version"] == NEWEST
    assert run_admin_command(data, "health")["codes"] == []
    assert not run_admin_command(data, "upgrade finalize", "--yes")["changed"]
    daemon.stop()
    with closing(sqlite3.connect(data / "store/namespace.db")) as store:
        assert store.execute("PRAGMA user_version").fetchone() == (NEWEST,)
    _assert_refused(release, data, "fsck")


@pytest.mark.long
def test_a_new_volume_starts_at_the_newest_version(release: Release, daemon: Daemon) -> None:
    """The release refuses it even if it was never flushed."""
    daemon.start()
    assert daemon.connect().hello().version == NEWEST
    daemon.kill()
    _assert_refused(release, daemon.data)


@pytest.mark.long
def test_startup_completes_an_interrupted_version_change(daemon: Daemon) -> None:
    """A crash while creating or finalizing leaves the identity ahead of the log."""
    create_baseline_volume(daemon.data)
    daemon.start()
    daemon.client()  # sends the Hello of an older mount
    status = run_admin_command(daemon.data, "upgrade status")
    assert (status["cluster_version"], [row["supports"] for row in status["older_mounts"]]) == (1, [1])
    assert f"`dwd upgrade finalize` raises it to {NEWEST}" in dwd("status", "--data", daemon.data).stdout
    series = {row["metric"]: row["value"] for row in run_admin_command(daemon.data, "metrics show")["series"]}
    assert (series["dwfs_cluster_version"], series["dwfs_cluster_version_supported"]) == (1, NEWEST)
    daemon.kill()
    with closing(DataDirectory.open(daemon.data)) as data_dir:
        identity = data_dir.identity()
        assert identity is not None
        data_dir.put_identity(replace(identity, version=NEWEST))
    daemon.start()
    assert run_admin_command(daemon.data, "top")["cluster_version"] == NEWEST


@pytest.mark.long
def test_a_mixed_cluster_finalizes_once_every_node_is_upgraded(
    release: Release, clusters: Callable[[], Cluster]
) -> None:
    """Nodes that run the release or are offline block finalizing. Afterward the release is kept out."""
    cluster = clusters()
    old, new, third = cluster.machine(), cluster.machine(), cluster.machine()
    assert not release.run("init", "--data", old.data, "--name", old.name, "--listen", old.address).returncode
    _serve_release(release, old)
    for machine in (new, third):
        machine.join(old.token())
        machine.serve()
    cluster.wait_for_voters(3)
    wait_until(lambda: _supports(new) == [1, NEWEST, NEWEST], "the nodes are connected")
    _write(new.data, b"mixed")
    _check(old.data, b"mixed")
    refusal = new.request("upgrade finalize", "--yes", check=False)["error"]
    assert refusal["code"] == "upgrade-blocked"
    assert "node 1 (n1) runs a release that supports only version 1" in refusal["message"]

    old.stop()
    wait_until(lambda: _supports(new)[0] is None, "the node is seen to be offline")
    assert (
        "node 1 (n1) is not connected" in new.request("upgrade finalize", "--dry-run", check=False)["error"]["message"]
    )
    _write(third.data, b"led by the new code")
    _serve_release(release, old)
    _check(old.data, b"led by the new code")
    old.stop()
    assert [_identity_version(machine.data) for machine in cluster.machines] == [1, 1, 1]

    backup = cluster.root / "backup"
    shutil.copytree(old.data, backup, ignore=shutil.ignore_patterns("bricks"))
    old.serve()
    wait_until(lambda: third.request("upgrade status")["can_finalize"], "every node is upgraded")
    assert third.request("upgrade finalize", "--yes")["changed"]
    old.kill()
    _assert_refused(release, old.data)
    wait_until(lambda: _PENDING not in new.health_codes(), "every node applies the version")
    _assert_kept_out(release, cluster, backup)


def _assert_kept_out(release: Release, cluster: Cluster, backup: Path) -> None:
    """The release can neither join a finalized cluster nor connect to it from a backup of the first node."""
    old, new, _ = cluster.machines
    late, token = cluster.machine(), new.token()
    error = json.loads(_join_release(release, late, token).stdout)["error"]
    assert (error["code"], f"requires version {NEWEST}" in error["message"]) == ("protocol-mismatch", True)
    assert len(cluster.members(new)) == 3

    for name in ("wal", "store"):
        shutil.rmtree(old.data / name)
    shutil.copytree(backup, old.data, dirs_exist_ok=True)
    _serve_release(release, old)
    wait_until(
        lambda: f"requires version {NEWEST}" in str(old.request("health detail", check=False)), "the release is refused"
    )
    wait_until(
        lambda: f"requires version {NEWEST}" in str(new.request("health detail", check=False)), "it is not dialed"
    )
    assert not old.daemon_ended
    old.stop()
    late.join(token)
    assert _identity_version(late.data) == NEWEST


@pytest.mark.long
def test_a_rolled_back_node_blocks_finalizing_and_does_not_diverge(
    release: Release, clusters: Callable[[], Cluster]
) -> None:
    """The replicas compare state hashes every 4096 entries, and a node that differs stops."""
    cluster = clusters()
    first = cluster.machine()
    first.init()
    create_baseline_volume(first.data)
    first.serve()
    _, back = cluster.grow(), cluster.grow()
    cluster.wait_for_voters(3)
    wait_until(lambda: first.request("upgrade status")["can_finalize"], "every node is connected")
    back.stop()
    _serve_release(release, back)
    wait_until(lambda: _supports(first) == [NEWEST, NEWEST, 1], "the rollback is seen")
    assert "node 3 (n3)" in first.request("upgrade finalize", "--yes", check=False)["error"]["message"]
    with MountClient(back.data) as client:
        for number in range(4500):
            client.make(b"%d" % number)
        client.goodbye()
    _write(first.data, b"after")
    _check(back.data, b"after")
    assert not any(
        "DWFS_REPLICAS_DIFFER" in machine.health_codes() or machine.daemon_ended for machine in cluster.machines
    )


@pytest.mark.long
def test_regions_replicate_in_any_mix_of_versions(release: Release, clusters: Callable[[], Cluster]) -> None:
    """A region of the release joins an unfinalized and then finalized region, and another joins afterward."""
    cluster = clusters()
    primary, before, after = cluster.machine(), cluster.machine(), cluster.machine()
    primary.init("--region", primary.name)
    create_baseline_volume(primary.data)
    primary.serve()

    def add(machine: Machine) -> None:
        names = ("--name", machine.name, "--listen", machine.address, "--region", machine.name)
        assert not release.run("init", "--data", machine.data, *names).returncode
        _serve_release(release, machine)
        machine.request("region add", "--token", primary.request("region token create")["token"])

    def has_file(machine: Machine) -> bool:
        with MountClient(machine.data) as client:
            inode = client.lookup(b"file")
            client.goodbye()
        return inode is not None and inode.size == len(_CONTENT)

    add(before)
    assert primary.request("upgrade finalize", "--yes")["changed"]
    add(after)
    _write(primary.data, b"file")
    wait_until(lambda: has_file(before) and has_file(after), "the file is replicated")
    assert _identity_version(before.data) == _identity_version(after.data) == 1
