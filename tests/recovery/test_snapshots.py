"""Snapshots through real mounts, on one node and on a cluster."""

import errno
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.harness.versions import create_baseline_volume
from tests.mount.volume import dwfs, run, umount, wait_until
from tests.recovery.trees import BIG, assert_same, populate
from tests.sharing.conftest import deployment, two_mounts  # noqa: F401 - fixtures

pytestmark = [pytest.mark.mount, pytest.mark.slow]
# ruff: noqa: F811 - fixtures


@contextmanager
def mounted(data, name, at):
    at.mkdir()
    dwfs("mount", "--data", data, "-o", f"rw,snapshot={name}", at)
    try:
        yield at
    finally:
        umount(at)


def test_a_snapshot_is_mounted_compared_and_restored(deployment, two_mounts, tmp_path):
    admin, (top, remote) = deployment.admin, two_mounts
    populate(tmp_path / "expected")
    run("cp", "-a", tmp_path / "expected", remote / "tree")  # through the other mount, which may still buffer it
    admin.request("snapshot create", "before")
    tree, path = top / "tree", f"/{top.name}/tree"
    with (tree / "big").open("r+b") as file:
        file.write(b"changed")
    shutil.rmtree(tree / "sub")
    (tree / "new").write_text("new")

    changes = {
        (row["change"], row["path"].removeprefix(path)) for row in admin.request("snapshot diff", "before")["changes"]
    }
    gone = ("", "/deep", "/link", "/symlink", "/fifo", r"/\xff name")
    assert changes == {("modified", "/big"), ("added", "/new"), *(("removed", f"/sub{name}") for name in gone)}
    with mounted(admin.data, "before", tmp_path / "snapshot") as snapshot:
        assert_same(tmp_path / "expected", snapshot / top.name / "tree")
        with pytest.raises(OSError, match="Read-only"):
            (snapshot / "x").touch()

    assert admin.request("snapshot restore", "before", path, check=False)["error"]["code"] == "name-taken"
    assert admin.request("snapshot restore", "before", path, "--overwrite", "--dry-run")["replaced"] == 1
    assert not (tree / "sub").exists()
    run("setfacl", "-m", "d:u:5:rwx", top)
    admin.request("snapshot restore", "before", path, "--to", top / "copy")
    assert_same(tmp_path / "expected", remote / "copy")
    assert (remote / "copy/sparse").stat().st_blocks < 100
    admin.request("snapshot restore", "before", f"{path}/sub/deep")  # with its deleted parent
    assert os.listdir(tree / "sub") == ["deep"]
    (tree / "new").unlink()
    assert admin.request("snapshot restore", "before", path, "--overwrite", "--yes")["unchanged"] == 2
    assert_same(tmp_path / "expected", remote / "tree")
    admin.request("snapshot rm", "before", "--yes")
    assert admin.request("fsck")["findings_total"] == 0


@pytest.mark.long
def test_a_snapshot_has_buffered_writes_survives_a_crash_and_frees_its_space(volume, tmp_path):
    def used():
        return volume.request("status")["space"]["used"]

    busy = "import itertools, pathlib\nfor n in itertools.count(): pathlib.Path(f'busy{n % 9}').write_text('x')"
    writer = subprocess.Popen([sys.executable, "-c", busy], cwd=volume.path)  # an idle mount flushes by itself
    try:
        wait_until((volume.path / "busy8").exists, "the writer runs")
        (volume.path / "big").write_bytes(BIG)
        (volume.path / "small").write_text("buffered")
        assert volume.request("snapshot create", "s")["warnings"] == []
    finally:
        writer.kill()
        writer.wait()
    for name in ("big", "small"):
        (volume.path / name).unlink()
    with mounted(volume.data, "s", tmp_path / "snapshot") as snapshot:
        assert [mount["exclusive"] for mount in volume.request("status")["mounts"]] == [True]
        volume.wait_for_another_daemon(volume.kill_daemon())
        assert (snapshot / "small").read_text() == "buffered"
        assert used() >= len(BIG)
        with (snapshot / "big").open("rb") as unread:
            assert volume.request("snapshot rm", "s", check=False)["error"]["code"] == "not-confirmed"
            volume.request("snapshot rm", "s", "--yes")
            volume.request("snapshot create", "s")
            with pytest.raises(OSError) as failure:  # noqa: PT011 - checked below
                unread.read()
            assert failure.value.errno in {errno.ESTALE, errno.EIO}
    wait_until(lambda: used() < 1000, "the snapshot's space is free")
    refused = dwfs("mount", "--data", volume.data, "-o", "snapshot=missing", tmp_path / "snapshot", check=False)
    assert "no snapshot named 'missing'" in refused.stderr
    volume.assert_fsck_clean()


def test_snapshots_expire_and_rotate_and_invalid_requests_are_refused(volumes):
    volume = volumes()
    create_baseline_volume(volume.data)
    volume.mount()

    def names():
        return [row["name"] for row in volume.request("snapshot ls")["snapshots"]]

    def refusal(*arguments):
        return volume.request("snapshot create", *arguments, check=False)["error"]["code"]

    assert refusal("early") == "upgrade-blocked"
    volume.request("upgrade finalize", "--yes")
    volume.request("snapshot create", "hourly")
    volume.request("snapshot create", "brief", "--expire", "1s")
    made = [volume.request("snapshot create", "hourly", "--keep", "2")["name"] for _ in range(3)]
    wait_until(lambda: names() == ["hourly", *made[1:]], "one has expired and one is rotated out")
    assert refusal("hourly") == "name-taken"
    assert {refusal(name) for name in ("a,b", "a/b", "x" * 101)} | {refusal("a", "--keep", "0")} == {"refused"}
    assert "snapshots" in {row["subject"] for row in volume.request("top")["data_protection"]}
    assert [row["value"] for row in volume.request("metrics show")["series"] if row["metric"] == "dwfs_snapshots"] == [
        3
    ]
