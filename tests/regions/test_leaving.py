"""Leaving a group of regions, and recovering a region, with real daemons and mounts."""

import os
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from pathlib import Path

import pytest

from dwd.model.units import MIB
from tests.cluster.conftest import clusters  # noqa: F401 - a fixture
from tests.cluster.machines import Cluster, Machine
from tests.gateway.harness import Gateway, add_user, url_of
from tests.harness.versions import create_baseline_volume
from tests.mount.volume import durably, dwd, run, wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def assert_standalone(node: Machine) -> None:
    """Check, through a mount that is already running, the features that only a primary has."""
    assert node.request("region ls")["regions"] == []
    run("fallocate", "-l", "1M", node.path / "allocated")
    os.close(os.open(node.path, os.O_TMPFILE | os.O_WRONLY))
    node.request("snapshot create", "check")
    node.request("quota set", "/", "--inodes", "1000")
    node.request("quota rm", "/")
    node.request("snapshot rm", "check", "--yes")


def error_of(node: Machine, command: str, *arguments: str) -> str:
    message: str = node.request(command, *arguments, check=False)["error"]["message"]
    return message


def test_a_token_changes_nothing_until_it_admits_a_region(sites: Callable[[str], Site]) -> None:
    east, west = sites("east"), sites("west")
    durably(east.mount() / "file")
    token = east.region_token()
    assert east.request("region ls")["regions"] == []
    west.request("region add", "--token", token)
    wait_until_same(east.path, west.mount())


def test_removing_the_last_other_region_restores_all_features(two: tuple[Site, Site]) -> None:
    east, west = two
    (east.mount() / "realm").mkdir()
    east.request("geo level", "/realm", "strong")
    durably(east.path / "realm/file", b"content")
    wait_until_same(east.path, west.mount())
    assert "would become standalone" in east.request("region remove", "away", "--force", "--dry-run")["warning"]
    assert east.rows().keys() == {"home", "away"}
    for site, peer in ((east, "away"), (west, "home")):
        assert "is standalone" in site.request("region remove", peer, "--force", "--yes")["warning"]
        assert_standalone(site)
        os.link(site.path / "realm/file", site.path / "link")
        durably(site.path / "realm/file", b"changed")
    west.request("partition enable", "/", "--yes")
    (west.path / "partition").mkdir()
    for index in range(50):
        (west.path / f"partition/{index}").write_text(str(index))

    def is_split() -> bool:
        error = west.request("partition split", "/partition", check=False).get("error")
        assert error is None or "deleted snapshots is still being freed" in error["message"]
        return error is None

    wait_until(is_split, "the deleted snapshot is freed and the partition is split")
    for index in range(50, 100):
        (west.path / f"partition/{index}").write_text(str(index))
    west.unmount()
    assert {path.read_text() for path in (west.mount() / "partition").iterdir()} == set(map(str, range(100)))
    assert [site.request("fsck")["findings_total"] for site in two] == [0, 0]


def test_requests_that_wait_for_the_last_other_region_complete_when_it_is_removed(two: tuple[Site, Site]) -> None:
    east, west = two
    durably(east.mount() / "file", b"content")
    east.request("geo level", "/", "strong")
    wait_until_same(east.path, west.mount())
    for site in two:
        site.wire.sever()
    with ThreadPoolExecutor() as pool:
        write, read = pool.submit(durably, east.path / "new"), pool.submit((west.path / "file").read_bytes)
        assert not wait((write, read), timeout=2).done
        east.request("region remove", "away", "--force", "--yes")
        west.request("region remove", "home", "--force", "--yes")
        assert (write.result(), read.result()) == (None, b"content")


def test_a_cluster_leaves_its_group_and_founds_another(
    clusters: Callable[[], Cluster],  # noqa: F811
    sites: Callable[[str], Site],
) -> None:
    cluster, east, north = clusters(), sites("east"), sites("north")
    cluster.begin(3, "--region", "west")
    follower = next(node for node in cluster.machines if node is not cluster.leader())
    durably(east.mount() / "file")
    follower.request("region add", "--token", east.region_token())
    wait_until_same(east.path, follower.mount())
    follower.request("region remove", "east", "--force", "--yes")
    assert_standalone(follower)
    wait_until(lambda: "token" in follower.request("region token create", check=False), "the snapshot is reclaimed")
    assert north.request("region add", "--token", follower.request("region token create")["token"])["id"] == 3
    durably(follower.path / "later")
    assert wait_until_same(follower.path, north.mount()).keys() == {"allocated", "file", "later"}


def test_a_region_that_is_already_alone_leaves_when_the_upgrade_is_finalized(sites: Callable[..., Site]) -> None:
    east, west = sites("east", prepare=create_baseline_volume), sites("west")
    west.enter(east)
    east.mount()
    assert "dwd upgrade finalize" in east.request("region remove", "west", "--force", "--yes")["warning"]
    east.request("upgrade finalize", "--yes")
    wait_until(lambda: not east.request("region ls")["regions"], "the group is dissolved")
    assert_standalone(east)


def test_a_primary_that_lost_its_log_is_detached(two: tuple[Site, Site]) -> None:
    east, west = two
    west.request("region pause", "home")
    content = os.urandom(MIB)
    durably(east.mount() / "file", content)
    east.unmount()
    east.stop()
    shutil.rmtree(east.data / "wal")
    authority = (east.data / "cluster/ca.pem").read_bytes()
    assert "--detach" in error_of(east, "recover", "--yes")
    assert east.request("recover", "--detach", "--dry-run")["detached_regions"] == ["away"]
    assert (east.data / "cluster/ca.pem").read_bytes() == authority
    assert east.request("recover", "--detach", "--yes")["detached_regions"] == ["away"]
    assert (east.data / "cluster/ca.pem").read_bytes() != authority
    east.serve()
    assert (east.mount() / "file").read_bytes() == content
    assert_standalone(east)
    assert east.request("fsck")["findings_total"] == 0
    west.request("region resume", "home")
    wait_until(lambda: "was removed there" in west.rows()["home"].problem, "the former peer is rejected")
    assert os.listdir(west.mount()) == []


def test_the_survivor_of_a_cluster_is_detached(
    clusters: Callable[[], Cluster],  # noqa: F811
    sites: Callable[[str], Site],
) -> None:
    cluster, west = clusters(), sites("west")
    cluster.begin(3)
    survivor = cluster.machines[0]
    west.request("region add", "--token", survivor.request("region token create")["token"])
    (survivor.mount() / "directory").mkdir()
    survivor.unmount()
    for node in reversed(cluster.machines):
        node.stop()
    assert "--force-new-cluster" in error_of(survivor, "recover", "--detach", "--yes")
    assert "--detach" in error_of(survivor, "recover", "--force-new-cluster", "--yes")
    report = survivor.request("recover", "--force-new-cluster", "--detach", "--yes")
    assert (report["removed_nodes"], report["detached_regions"]) == ([2, 3], ["west"])
    survivor.serve()
    assert os.listdir(survivor.mount()) == ["directory"]
    assert_standalone(survivor)


@pytest.mark.parametrize("has_copies", [True, False])
def test_a_primary_restored_from_mirrors_resumes_or_names_the_remedy(
    sites: Callable[..., Site], *, has_copies: bool
) -> None:
    east, west = sites("east", prepare=_require_mirrors), sites("west")
    west.enter(east)
    west.request("region pause", "east")
    durably(east.mount() / "file", b"content")
    east.unmount()
    copies = [brick / "metadata/cluster" for brick in east.bricks]
    wait_until(lambda: all(path.exists() for path in copies), "the certificates are mirrored")
    east.kill()
    shutil.rmtree(east.data)
    copies[0].write_bytes(b"damaged")
    if not has_copies:
        copies[1].unlink()
    east.launch(*(argument for brick in east.bricks for argument in ("--brick", str(brick))))
    east.wait_until_listening()
    west.request("region resume", "east")
    if has_copies:
        assert wait_until_same(east.mount(), west.mount()).keys() == {"file"}
        east.request("region remove", "west", "--force", "--yes")
        wait_until(lambda: not any(path.exists() for path in copies), "the private keys are removed from the bricks")
        return
    wait_until(lambda: "dwd recover --detach" in east.rows()["west"].problem, "the remedy is reported")
    east.stop()
    east.wire.end()  # the recovered node listens on the address that it advertised
    east.request("recover", "--detach", "--yes")
    east.serve()
    assert (east.mount() / "file").read_bytes() == b"content"
    assert_standalone(east)


def _require_mirrors(data: Path) -> None:
    with (data / "dwd.toml").open("a") as config:
        config.write("\nmetadata_mirrors = 2\n")


def inodes(mount: Path) -> int:
    status = os.statvfs(mount)
    return status.f_files - status.f_ffree


def test_an_upload_leaves_no_file_when_its_region_is_demoted(two: tuple[Site, Site], tmp_path: Path) -> None:
    east, west = two
    user, replica = add_user(east.data, "root", 0), west.mount()
    gateway = Gateway(east.data, tmp_path / "gateway.log")
    try:
        with closing(gateway.connect()) as connection:
            connection.putrequest("PUT", url_of("file"))
            connection.putheader("Authorization", f"Bearer {user.token}")
            connection.putheader("Content-Length", "2")
            connection.endheaders(b"a")
            wait_until(lambda: inodes(replica) == 2, "the unnamed file is replicated")
            west.request("region promote")
            connection.send(b"b")
            assert connection.getresponse().status >= 400
    finally:
        gateway.stop()
    wait_until(lambda: inodes(replica) == 1, "the new primary removes the unnamed file")
    assert wait_until_same(replica, east.mount()) == {}


def test_a_snapshot_of_remote_files_needs_the_cluster_version_that_keeps_them(
    sites: Callable[..., Site], tmp_path: Path
) -> None:
    east, west, restored = sites("east", prepare=_create_at_version_6), sites("west"), sites("restored")
    west.enter(east)
    wait_until_same(east.mount(), west.mount())
    wait_until(lambda: "error" not in west.request("region promote", check=False), "the replica is promoted")
    durably(west.path / "file", b"content")
    wait_until_same(west.path, east.path)
    east.request("backup create", str(tmp_path / "backup"))
    restored.stop()
    for directory in (restored.data, *restored.bricks):
        shutil.rmtree(directory)
    dwd("backup", "restore", tmp_path / "backup", "--data", restored.data)
    restored.serve()
    assert "dwd upgrade finalize" in error_of(restored, "snapshot create", "before")
    restored.request("upgrade finalize", "--yes")
    restored.request("snapshot create", "before")
    (restored.mount() / "file").unlink()
    restored.unmount()
    wait_until(lambda: restored.request("status")["inodes"] == 1, "the file is reaped")
    assert (restored.mount("-o", "snapshot=before") / "file").read_bytes() == b"content"


def _create_at_version_6(data: Path) -> None:
    create_baseline_volume(data, version=6)
