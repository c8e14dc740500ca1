"""The trash through real mounts and gateways, on one node and on a cluster."""

import os
import time

import pytest

from tests.gateway.harness import Gateway, add_user
from tests.mount.volume import durably, run, wait_until
from tests.recovery.trees import BIG, assert_same, populate
from tests.sharing.conftest import deployment, two_mounts  # noqa: F401 - fixtures

pytestmark = [pytest.mark.mount, pytest.mark.slow]
# ruff: noqa: F811 - fixtures


@pytest.fixture
def admin(deployment):
    deployment.admin.request("trash set", "--days", "1")
    yield deployment.admin
    deployment.admin.request("trash set", "--days", "0")


def _listed(admin, path, *options):
    return admin.request("trash ls", path, *options)["entries"]


def test_a_tree_comes_back_exactly_without_the_files_that_others_removed(admin, two_mounts, tmp_path):
    (top, remote), expected = two_mounts, tmp_path / "expected"
    path = f"/{top.name}/tree"
    populate(expected)
    os.utime(expected / "sub", (1, 2))
    admin.request("quota set", f"/{top.name}", "--size", "15M")
    run("cp", "-a", expected, remote / "tree")
    (remote / "tree/sub/lock").touch()
    (remote / "tree/sub/lock").unlink()
    os.utime(remote / "tree/sub", (1, 2))
    os.link(remote / "tree/sparse", remote / "outside")
    run("rm", "-r", remote / "tree")

    assert [(row["path"], row["items"]) for row in _listed(admin, path)] == [(path, 10), (f"{path}/sub/lock", 1)]
    wait_until(lambda: admin.request("trash status")["bytes"] > len(BIG), "the mounts to release the files")
    assert admin.request("status")["space"]["used"] < len(BIG)
    planned = admin.request("trash restore", path, "--dry-run")
    assert not (top / "tree").exists()
    report = admin.request("trash restore", path)
    assert (report["files"], report["directories"]) == (planned["files"], planned["directories"]) == (7, 3)
    assert_same(expected, top / "tree")
    assert (top / "outside").samefile(top / "tree/sparse")
    assert [row["path"] for row in _listed(admin, path)] == [f"{path}/sub/lock"]
    assert admin.request("fsck")["findings"] == []


def test_buffered_data_and_older_versions_are_restored_and_nothing_is_overwritten(admin, two_mounts):
    file, path = two_mounts[0] / "file", f"/{two_mounts[0].name}/file"
    for content in (b"first" * 50_000, b"second"):
        with file.open("wb", buffering=0) as stream:
            stream.write(content)
            file.unlink()
    file.write_bytes(b"third")
    assert "another file has that name" in admin.request("trash restore", path, check=False)["problems"][0]
    admin.request("trash restore", path, "--id", _listed(admin, path)[1]["id"], "--to", f"{path}1")
    admin.request("trash restore", path, "--to", f"{path}2")
    contents = {child.name: child.read_bytes() for child in two_mounts[1].iterdir()}
    assert contents == {"file": b"third", "file1": b"first" * 50_000, "file2": b"second"}


def test_since_covers_several_processes_and_no_file_is_exposed(admin, two_mounts):
    private, path = two_mounts[0] / "private", f"/{two_mounts[0].name}/private"
    private.mkdir(0o700)
    for name in "ab":
        (private / name).write_text(name)
        run("rm", private / name)
    private.rmdir()
    private.mkdir()
    for owner, mode in ((0, 0o755), (99, 0o700)):
        os.chown(private, owner, owner)
        private.chmod(mode)
        assert admin.request("trash restore", path, "--since", "1h", check=False)["problems_total"] == 1
    private.rename(private.with_name("other"))
    admin.request("trash restore", path, "--since", "1h")
    assert (sorted(os.listdir(private)), os.listdir(private.with_name("other"))) == (["a", "b"], [])


def test_removals_through_rest_and_s3_are_restored(admin, two_mounts, tmp_path):
    root = two_mounts[0].parent
    populate(tmp_path / "expected")
    run("cp", "-a", tmp_path / "expected", root / "rest")
    user, gateway = add_user(admin.data, "root", 0), Gateway(admin.data, tmp_path / "log")
    try:
        assert gateway.request(user, "DELETE", "/v1/fs/rest?recursive=true").status == 204
        admin.request("trash restore", "/rest")
        assert_same(tmp_path / "expected", root / "rest")

        s3 = gateway.s3(user)
        s3.create_bucket(Bucket="bucket")
        s3.upload_file(tmp_path / "expected/big", "bucket", "a/b/multipart")
        s3.put_object(Bucket="bucket", Key="a/small", Body=b"small", Metadata={"color": "red"})
        before = s3.list_objects_v2(Bucket="bucket")["Contents"]
        assert _listed(admin, "/bucket") == []
        s3.delete_objects(Bucket="bucket", Delete={"Objects": [{"Key": row["Key"]} for row in before]})
        admin.request("trash restore", "/bucket")
        assert s3.list_objects_v2(Bucket="bucket")["Contents"] == before
        assert s3.head_object(Bucket="bucket", Key="a/small")["Metadata"] == {"color": "red"}
    finally:
        gateway.stop()


def test_emptying_and_expiry_delete_the_files(admin, two_mounts):
    top = two_mounts[0]
    for name in ("kept", "emptied"):
        durably(top / name, BIG)
        (top / name).unlink()
    assert admin.request("trash empty", f"/{top.name}", "--dry-run")["bytes"] == 2 * len(BIG)
    admin.request("trash empty", f"/{top.name}/emptied", "--yes")
    assert [row["path"] for row in _listed(admin, f"/{top.name}")] == [f"/{top.name}/kept"]
    admin.request("trash empty", "--yes")
    admin.request("trash set", "--days", "2s")
    durably(top / "expiring", BIG)
    (top / "expiring").unlink()
    wait_until(lambda: time.sleep(0.5) or not _listed(admin, "/"), "the expiry")
    assert admin.request("trash status")["inodes"] == 0
