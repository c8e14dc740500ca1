"""Recovery and encryption cover the partitions of all groups."""

import secrets
import shutil
from base64 import b64encode
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from dwd.daemon.config import ServeOptions
from dwd.daemon.recovery import recover
from dwd.storage.metastore.checkpoints import checkpoint_files, read_checkpoint
from dwd.system.host.data_dir import group_directory, read_identity
from dwd.system.host.key_source import find_key, remembered
from dwd.wire.admin.recovery import RecoverRequest
from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import durably, dwd, wait_until
from tests.partitions.recovered import check_recovered, stop
from tests.partitions.restoring import restored
from tests.partitions.volumes import digests, fill, group_pid, groups_of, partitioned


def bricks_of(node: Machine) -> list[str]:
    return [argument for brick in node.bricks for argument in ("--brick", str(brick))]


def lose_group(node: Machine, group: int, *, checkpoints: bool = False) -> None:
    """Remove a replica's directory and mirrors."""
    shutil.rmtree(group_directory(node.data, group))
    for name in (f"metadata.{group}", *[f"checkpoints.{group}"] * checkpoints):
        for brick in node.bricks:
            shutil.rmtree(brick / name, ignore_errors=True)


def clear_logs(*nodes: Machine) -> None:
    """Clear the logs of the errors that the injected damage has caused."""
    for node in nodes:
        (node.root / f"{node.name}.log").write_bytes(b"")
        (node.data / "dwd.log").unlink(missing_ok=True)


def save_checkpoints(node: Machine, name: str) -> Callable[[], None]:
    """Copy a directory of every brick, and return a function that puts the copies back."""
    saved = {path / name: node.root / f"{path.name}.{name}" for path in node.bricks if (path / name).exists()}
    for path, copy in saved.items():
        shutil.copytree(path, copy)

    def restore() -> None:
        for brick in node.bricks:
            shutil.rmtree(brick / name, ignore_errors=True)
        for path, copy in saved.items():
            shutil.copytree(copy, path)

    return restore


def mirrored(cluster: Cluster, *options: str) -> tuple[Path, Machine]:
    """Like `partitioned`, with one node that has a metadata mirror."""
    node = cluster.machine()
    node.init(*options)
    with (node.data / "dwd.toml").open("a") as config:
        config.write("metadata_mirrors = 1\n")
    node.serve()
    (node.mount() / "t").mkdir()
    node.request("partition enable", "/t", "--yes")
    return node.path / "t", node


def lose_data_directory(node: Machine) -> None:
    shutil.rmtree(node.data)
    for path in [path for brick in node.bricks for path in brick.glob("metadata*")]:
        shutil.rmtree(path)


@pytest.mark.long
def test_a_lost_group_of_a_single_node_is_recovered_and_never_recreated(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    top, node = partitioned(cluster), cluster.machines[0]
    fill(top / "a")
    fill(top / "b")
    node.request("partition split", "/t/a")
    fill(top / "a" / "later")
    expected = digests(top)
    stop(node)
    assert node.request("recover", "--yes")["outcome"] == "healthy"
    assert "belongs to a group" in dwd("recover", "--data", group_directory(node.data, 1), "--yes", check=False).stderr

    lose_group(node, 1)
    node.serve()
    wait_until(lambda: "has lost the metadata of group 1" in node.log, "the group refuses to start")
    node.stop()
    clear_logs(node)
    with pytest.MonkeyPatch.context() as patch:  # the group is installed, but not the root group
        patch.setattr(recover, "install", Mock(side_effect=KeyboardInterrupt))
        planned = node.request("recover", "--dry-run")
        with pytest.raises(KeyboardInterrupt):
            recover.recover(ServeOptions(node.data), RecoverRequest(), lambda _: None)
    assert "`dwd recover` was interrupted" in dwd("serve", "--data", node.data, check=False).stderr
    clear_logs(node)
    report = node.request("recover", "--yes")
    assert (report["kept_groups"], report["damaged_files_total"], report["shards_set_aside"]) == ([1], 0, 0)
    assert [text.split(" after ")[0] for text in planned["may_be_lost"]] == ["changes made in /t/a"]

    top = check_recovered(node, expected, a=1, b=0)
    node.request("partition move", "/t/b", "--group", "1")
    fill(top / "a" / "new")
    assert expected.items() <= digests(top).items()


@pytest.mark.long
def test_mirrors_restore_a_lost_group_directory_and_a_lost_data_directory(clusters: Callable[[], Cluster]) -> None:
    top, node = mirrored(clusters())
    fill(top / "a")
    node.request("partition split", "/t/a")
    fill(top / "a" / "later")
    expected = digests(top)
    wait_until(lambda: any((brick / "metadata.1" / "wal").exists() for brick in node.bricks), "it has a mirror")
    stop(node)
    shutil.rmtree(group_directory(node.data, 1))
    node.serve()
    assert digests(node.mount() / "t") == expected
    stop(node)
    shutil.rmtree(node.data)
    dwd("serve", "--data", node.data, "--background", *bricks_of(node))
    assert digests(node.mount() / "t") == expected
    assert groups_of(node) == {"/t/a": 1}


@pytest.mark.long
def test_checkpoints_from_before_a_move_recover_each_partition_once(clusters: Callable[[], Cluster]) -> None:
    """The root group's checkpoint has /t/a and lacks /t/c. Group 1's still has /t/a, which group 2 has changed."""
    cluster = clusters()
    top, node = partitioned(cluster), cluster.machines[0]
    fill(top / "a")
    fill(top / "b")
    stop(node)
    old_root = save_checkpoints(node, "checkpoints")
    node.serve()
    node.mount()
    node.request("partition split", "/t/a")
    node.request("partition move", "/t/b", "--group", "1")
    stop(node)
    old_group = save_checkpoints(node, "checkpoints.1")
    node.serve()
    node.mount()
    assert digests(top / "a")  # waits for group 1
    fill(top / "c")
    node.request("partition split", "/t/a")
    node.request("partition move", "/t/c", "--group", "2")
    fill(top / "a" / "later")
    expected = {name.replace("c/", "recovered-18/"): digest for name, digest in digests(top).items()}
    stop(node)
    lose_group(node, 1)
    old_group()
    refused = dwd("recover", "--data", node.data, "--group", "1", "--yes", check=False)
    assert "the latest move of these partitions: 16." in refused.stderr
    lose_data_directory(node)
    old_root()
    report = node.request("recover", "--yes", *bricks_of(node))
    assert (report["kept_groups"], report["damaged_files_total"], report["shards_set_aside"]) == ([1, 2], 0, 0)
    check_recovered(node, expected, a=2, b=1, **{"recovered-18": 2})


@pytest.mark.long
def test_recover_reports_a_partition_without_any_copy(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    top, node = partitioned(cluster), cluster.machines[0]
    fill(top / "a")
    expected = {f"b/{name}": digest for name, digest in fill(top / "b").items()}
    node.request("partition split", "/t/a")
    stop(node)
    lose_group(node, 1, checkpoints=True)
    refused = dwd("recover", "--data", node.data, "--yes", check=False)
    assert refused.returncode
    assert "no copy of these partitions was found: /t/a (groups without metadata: 1)" in refused.stderr
    report = node.request("recover", "--yes", "--abandon-partitions", check=False)
    assert (report["missing_partitions"], report["ended_groups"]) == (["/t/a"], [1])
    assert report["shards_set_aside"]
    assert fill(check_recovered(node, expected, a=0, b=0) / "a")


@pytest.mark.long
def test_a_group_recovers_from_losing_one_replica_two_replicas_or_two_nodes(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    top, (first, second, third) = partitioned(cluster, 3), cluster.machines
    fill(top / "a")
    first.request("partition split", "/t/a")
    expected = digests(top)

    # One of three replicas: the leader rebuilds it, so that the group then survives the loss of another.
    third.stop()
    lose_group(third, 1, checkpoints=True)
    third.serve()
    wait_until((group_directory(third.data, 1) / "admin.sock").exists, "the replica serves again", 60)
    second.stop()
    expected |= {f"a/one/{name}": digest for name, digest in fill(top / "a" / "one").items()}

    # Two of three, while the root group keeps its quorum.
    second.serve()
    stop(first, second, third)
    for node in (second, third):
        lose_group(node, 1, checkpoints=True)
        node.serve()
    assert first.request("recover", "--group", "1", "--yes")["outcome"] == "forced"
    first.serve()
    for node in (second, third):
        wait_until((group_directory(node.data, 1) / "admin.sock").exists, "the group has new replicas", 90)
    assert digests(second.mount() / "t") == expected
    expected |= {f"a/two/{name}": digest for name, digest in fill(second.path / "t" / "a" / "two").items()}

    # Two whole nodes, whose bricks the survivor takes over.
    stop(first, second, third)
    clear_logs(first, second, third)
    report = first.request("recover", "--force-new-cluster", "--yes", *bricks_of(second), *bricks_of(third))
    assert (report["kept_groups"], report["damaged_files_total"]) == ([1], 0)
    check_recovered(first, expected, a=1)


@pytest.mark.long
def test_a_group_continues_after_two_of_its_three_nodes_are_lost(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    top = partitioned(cluster, 5)
    first, _, survivor, *lost = cluster.machines
    first.request("protect", "/t", "Replica3")
    fill(top / "a")
    first.request("partition split", "/t/a", "--nodes", "n3,n4,n5")
    fill(top / "a" / "later")
    expected = digests(top)
    first.request("backup create", str(cluster.root / "backups"))  # on a node that has no replica of the group
    first.unmount()
    for node in lost:
        node.kill()
    survivor.stop()
    assert survivor.request("recover", "--group", "1", "--yes")["outcome"] == "forced"
    survivor.serve()
    for node in lost:
        wait_until(
            lambda name=node.name: "error" not in first.request("node remove", name, "--force", "--yes", check=False),
            "it is removed",
        )

    def group() -> tuple[str, list[str]]:
        row = first.request("partition ls")["groups"][1]
        return row["state"], sorted(row["replicas"])

    wait_until(lambda: group() == ("ok", ["n1", "n2", "n3"]), "the group has three replicas again", 90)
    assert digests(first.mount() / "t") == expected
    assert digests(restored(clusters(), cluster.root / "backups").path / "t") == expected


@pytest.mark.long
def test_an_encrypted_volume_has_no_plaintext_and_rotates_its_key_in_all_groups(
    clusters: Callable[[], Cluster],
) -> None:
    cluster, marker = clusters(), b"plaintext-marker-4711"
    old, new = cluster.root / "old.key", cluster.root / "new.key"
    for key in (old, new):
        key.touch(0o600)
        key.write_text(secrets.token_hex(32))
    top, node = mirrored(cluster, "--key-file", str(old))
    fill(top / "a")
    node.request("partition split", "/t/a")
    durably(top / "a" / marker.decode(), marker)
    durably(top / "a" / "large", marker * 20_000)
    expected, pid, target = digests(top), group_pid(node, 1), cluster.root / "backups"
    visible = Path(f"/proc/{pid}/cmdline").read_bytes() + Path(f"/proc/{pid}/environ").read_bytes()
    identity = read_identity(node.data)
    assert identity is not None
    assert identity.key is not None
    secret = find_key("the volume", remembered(node.data), [identity.key])[0].secret
    assert not any(form in visible for form in (old.read_bytes(), secret, secret.hex().encode(), b64encode(secret)))

    rotated = node.request("key rotate", "--key-file", str(new))
    seals = [
        checkpoint.seal
        for brick in node.bricks
        for checkpoint in map(read_checkpoint, checkpoint_files(brick, 1))
        if checkpoint
    ]
    identities = [read_identity(group_directory(node.data, 1)), *(seal.identity for seal in seals)]
    assert len(identities) > 1
    assert {identity and identity.key and identity.key.key_id for identity in identities} == {rotated["key_id"]}
    assert group_pid(node, 1) == pid
    old.unlink()

    node.request("backup create", str(target))
    node.unmount()
    files = [path for path in cluster.root.rglob("*") if path.is_file()]
    assert {"groups", "metadata.1", "checkpoints.1", "backups"} <= {name for path in files for name in path.parts}
    assert [path for path in files if marker in path.read_bytes()] == []

    node.stop()
    lose_data_directory(node)
    node.request("recover", "--yes", "--key-file", str(new), *bricks_of(node))
    check_recovered(node, expected, a=1)
    copy = clusters().machine()
    dwd("backup", "restore", target, "--data", copy.data, "--key-file", new)
    check_recovered(copy, expected, a=1)


@pytest.mark.long
def test_snapshots_quotas_and_seals_survive_restore_and_recovery(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    top, node = partitioned(cluster), cluster.machines[0]
    for name in "abc":
        fill(top / name, 3)
    node.request("partition split", "/t/b")
    node.request("quota set", "/t", "--bytes", "1G")
    for name in "ab":
        node.request("retention hold", f"/t/{name}/sub")
    saved = digests(top)
    node.request("snapshot create", "saved")
    for name in "abc":
        durably(top / name / "f2", bytes(200_000))
    expected = digests(top)
    stop(node)
    old_root = save_checkpoints(node, "checkpoints")
    node.serve()
    node.request("partition move", "/t/a", "--group", "1")
    node.request("backup create", str(cluster.root / "backups"))
    node.stop()

    def check(machine: Machine, kept: str) -> None:
        group = int(kept == "abc")
        files = {name: digest for name, digest in expected.items() if name[0] in kept}
        top = check_recovered(machine, files, a=group, b=group, c=0)
        (quota,) = machine.request("quota ls")["quotas"]
        assert (quota["used_bytes"], quota["used_inodes"]) == (len(kept) * 500_090, 3 + 4 * len(kept))
        for name in kept[:-1]:
            with pytest.raises(PermissionError):
                (top / name / "sub" / "f1").unlink()
        machine.request("snapshot restore", "saved", "/t", "--to", f"/{kept}")
        assert digests(machine.path / kept) == {name: saved[name] for name in files}
        stop(machine)

    copy = clusters().machine()
    dwd("backup", "restore", cluster.root / "backups", "--data", copy.data)
    check(copy, "abc")
    lose_data_directory(node)
    old_root()  # which still has /t/a
    assert node.request("recover", "--yes", *bricks_of(node))["damaged_snapshots"] == []
    check(node, "abc")
    lose_group(node, 1, checkpoints=True)
    assert node.request("recover", "--yes", "--abandon-partitions", check=False)["damaged_snapshots"] == ["saved"]
    check(node, "c")
