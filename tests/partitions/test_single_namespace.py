"""Mounts and gateways see one tree, on three nodes whose partitions are in several groups."""

import errno
import fcntl
import hashlib
import http.client
import itertools
import json
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from urllib.parse import urlsplit

import pytest

from dwd.model.partition_ids import partition_of
from dwd.wire import messages as wire
from tests.cluster.scopes import RawClient, assert_confined, populate
from tests.gateway.harness import Gateway, add_user
from tests.mount.volume import durably, dwd, dwfs, wait_until
from tests.mount.warmup import check_warmup
from tests.partitions.volumes import digests, fill, group_pid, groups_of, partitioned

pytestmark = [pytest.mark.mount, pytest.mark.slow]
_NUMBERS = itertools.count()


class Site:
    """/t as two nodes have mounted it. /t/far is in group 1, and /t/near in the root group."""

    def __init__(self, cluster):
        self.cluster, self.a = cluster, partitioned(cluster, 3)
        self.node, self.b = cluster.machines[0], cluster.machines[1].mount() / "t"
        self.node.request("balance mode", "manual")
        self.far, self.near = fill(self.a / "far"), fill(self.a / "near")
        self.node.request("partition split", "/t/far")

    def moved(self):
        """Return the name of a new, empty partition in group 1."""
        (self.a / (name := f"p{next(_NUMBERS)}")).mkdir()
        self.move(name)
        return name

    def move(self, name):
        return self.node.request("partition move", f"/t/{name}", "--group", "1")


@pytest.fixture(scope="module")
def site(shared_clusters):
    return Site(shared_clusters())


def errno_of(action, *arguments):
    with pytest.raises(OSError) as caught:  # noqa: PT011 - the caller checks the number
        action(*arguments)
    return caught.value.errno


def test_a_group_has_its_own_processes_and_both_mounts_see_its_files(site):
    assert {"/t/far": 1, "/t/near": 0}.items() <= groups_of(site.cluster.machines[2]).items()
    machines = site.cluster.machines
    assert len({pid for machine in machines for pid in (machine.pid, group_pid(machine, 1))}) == 6
    for top in (site.a, site.b):
        assert (digests(top / "far"), digests(top / "near")) == (site.far, site.near)


def test_rename_and_link_across_partitions_fail_with_exdev_wherever_they_are(site):
    durably(site.a / "plain")
    (site.a / "near2").mkdir()
    for old, new in (("far/f0", "near/x"), ("near/f0", "far/x"), ("near/f0", "near2/x"), ("plain", "far/x")):
        assert errno_of(os.rename, site.b / old, site.b / new) == errno.EXDEV
        assert errno_of(os.link, site.b / old, site.b / new) == errno.EXDEV
    assert errno_of(os.rename, site.b / "far", site.b.parent / "out") == errno.EXDEV
    with (site.a / "far/f2").open("rb") as source, (site.a / "near2/copy").open("wb") as target:
        assert os.copy_file_range(source.fileno(), target.fileno(), 1 << 20) == 300_000
    assert digests(site.b / "near2") == {"copy": site.far["f2"]}


def test_enable_warns_about_exdev_before_it_changes_anything(site):
    (site.a.parent / "other").mkdir()
    refused = dwd("partition", "enable", "/other", "--data", site.node.data, check=False)
    assert refused.returncode
    assert "EXDEV" in refused.stderr
    assert site.node.request("partition ls")["directories"] == ["/t"]


@pytest.mark.long
def test_a_moved_directory_can_be_changed_renamed_and_removed(site):
    name = site.moved()
    path_a, path_b = site.a / name, site.b / name
    assert path_b.stat().st_mode & 0o777 == 0o755
    path_a.chmod(0o700)
    (path_a / "sub").mkdir()
    os.setxattr(path_a, "user.a", b"1")
    listed = {entry.name: entry for entry in os.scandir(site.b)}[name].stat()
    assert (listed.st_mode & 0o777, listed.st_nlink, os.getxattr(path_b, "user.a")) == (0o700, 3, b"1")
    assert errno_of(path_b.rmdir) == errno.ENOTEMPTY
    renamed = path_b.rename(site.b / f"{name}-renamed")
    assert (path_a.exists(), os.listdir(site.a / renamed.name)) == (False, ["sub"])
    (renamed / "sub").rmdir()
    links = site.b.stat().st_nlink
    renamed.rmdir()
    assert (renamed.name in os.listdir(site.a), site.a.stat().st_nlink, site.b.stat().st_nlink) == (
        *(False, links - 1, links - 1),
    )
    (site.a / renamed.name).mkdir()


@pytest.mark.long
def test_open_files_locks_and_unflushed_writes_survive_a_move(site):
    path_a, path_b = site.a / "busy", site.b / "busy"
    path_a.mkdir()
    content = os.urandom(400_000)
    durably(path_a / "deleted", content)
    with (path_b / "deleted").open("rb") as deleted, (path_a / "log").open("wb", buffering=0) as log:
        (path_a / "deleted").unlink()
        fcntl.lockf(log, fcntl.LOCK_EX)
        log.write(b"before ")
        inodes = {row["id"]: row["inodes"] for row in site.node.request("partition ls")["groups"]}[1]
        assert site.move("busy")["rows"] > 4
        log.write(b"after")
        os.fsync(log.fileno())
        assert (deleted.read(), (path_b / "log").read_bytes()) == (content, b"before after")
        with (path_b / "log").open("r+b") as competing:
            assert errno_of(fcntl.lockf, competing, fcntl.LOCK_EX | fcntl.LOCK_NB) == errno.EAGAIN
            fcntl.lockf(log, fcntl.LOCK_UN)
            fcntl.lockf(competing, fcntl.LOCK_EX)

    def is_reclaimed():
        return {row["id"]: row["inodes"] for row in site.node.request("partition ls")["groups"]}[1] <= inodes + 2

    wait_until(is_reclaimed, "the new group reclaims the deleted file")


@pytest.mark.long
def test_a_client_only_mount_reaches_the_groups_through_its_node(site, tmp_path):
    token = add_user(site.node.data, "remote", 0, "--role", "admin").token
    dwfs("mount", "--server", site.cluster.machines[2].address, "--token", token, tmp_path)
    try:
        assert digests(tmp_path / "t/far") == site.far
        name = site.moved()
        written = fill(tmp_path / "t" / name)
    finally:
        dwfs("umount", tmp_path)
    assert digests(site.a / name) == written


@pytest.mark.long
def test_a_scope_holds_in_another_group_and_through_a_move(site, tmp_path):
    own, outside = populate(site.a / "scoped"), populate(site.a / site.moved() / "private")
    token = add_user(site.node.data, "scoped", 1, "--role", "mount", "--path", "/t/scoped").token
    address = site.cluster.machines[2].address
    dwfs("mount", "--server", address, "--token", token, tmp_path)
    try:
        with (tmp_path / "file").open("rb") as locked:
            fcntl.flock(locked, fcntl.LOCK_EX)
            site.move("scoped")
            assert fill(tmp_path / "new") == digests(site.a / "scoped/new")
        assert fill(site.a / "scoped/read") == digests(tmp_path / "read")
        assert site.node.request("where", str(tmp_path / "file"))["path"] == "/t/scoped/file"
    finally:
        dwfs("umount", tmp_path)
    token = add_user(site.node.data, "scoped-later", 1, "--role", "mount", "--path", "/t/scoped").token
    root, group, reader = (RawClient(address, token) for _ in range(3))
    with root.socket, group.socket, reader.socket:
        root.hello()
        assert [moved.root for moved in root.call(wire.GetPartitionMap()).moved] == [own.directory]
        group.call(wire.OpenGroup(1, 1, "raw:/mnt"))
        group.hello()
        assert_confined(group, outside, own)
        assert reader.call(wire.OpenReader(1, 1, "raw:/mnt")) == wire.Acknowledged()
        changed = group.call(wire.Locate(own.file, 0, 6)).changed
        assert reader.call(wire.ReadLocated(own.file, 0, 6, changed - 1)).number == errno.ESTALE
        assert reader.call(wire.ReadLocated(outside.file, 0, 6, changed)).number == errno.EACCES
        for client in (group, root):
            client.call(wire.Goodbye())


@pytest.mark.long
def test_a_gateway_stores_and_lists_objects_in_every_group(site, tmp_path):
    name, body = site.moved(), os.urandom(6 << 20)
    gateway = Gateway(site.cluster.machines[2].data, tmp_path / "gateway.log")
    try:
        s3 = gateway.s3(add_user(site.node.data, "s3", 0))
        for key in (f"{name}/a/object", "new-partition/object"):
            s3.put_object(Bucket="t", Key=key, Body=body)
            upload = {"Bucket": "t", "Key": f"multi-{key}" if "new" in key else f"{key}.multi"}
            upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
            parts = [{"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=body)["ETag"]}]
            s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
            assert (site.a / key).read_bytes() == (site.b / upload["Key"]).read_bytes() == body
        s3.copy_object(Bucket="t", Key=f"{name}/copy", CopySource="t/near/f2")
        copied = s3.get_object(Bucket="t", Key=f"{name}/copy")["Body"].read()
        assert hashlib.sha256(copied).hexdigest() == site.near["f2"]
        keys = {entry["Key"] for entry in s3.list_objects_v2(Bucket="t")["Contents"]}
        assert {"far/sub/f1", "near/f0", f"{name}/a/object.multi"} <= keys
    finally:
        gateway.stop()


@pytest.mark.long
def test_move_changes_the_leader_of_a_group(site):
    leader = next(row for row in site.node.request("partition ls")["groups"] if row["id"] == 1)["leader"]
    other = next(machine.name for machine in site.cluster.machines if machine.name != leader)
    assert site.node.request("partition move", "/t/far", "--to", other)["leader"] == other
    assert digests(site.b / "far") == site.far


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (("split", "/"), "is not a partition"),
        (("split", "/t/far/sub"), "inside the partition /t/far"),
        (("split", "/t/near", "--nodes", "n9"), "'n9'"),
        (("move", "/t/far", "--group", "0"), "higher id"),
        (("move", "/t/near", "--group", "99"), "no group 99"),
        (("enable", "/t/near", "--yes"), "cannot be nested"),
    ],
)
def test_an_invalid_request_is_refused_with_its_cause(site, arguments, cause):
    refused = dwd("partition", *arguments, "--data", site.node.data, check=False)
    assert (refused.returncode, cause in refused.stderr) == (3, True), refused.stderr


def attributes(top):
    paths = [top, *sorted(top.rglob("*"))]
    fields = ("st_mode", "st_uid", "st_gid", "st_nlink", "st_mtime_ns")
    return {
        str(path.relative_to(top)): (
            *(getattr(path.lstat(), field) for field in fields),
            {name: os.getxattr(path, name) for name in os.listxattr(path, follow_symlinks=False)},
        )
        for path in paths
    }


def test_import_resumes_and_keeps_the_original(site):
    old = site.a.parent / "home" / "old"
    fill(old)
    os.link(old / "f0", old / "sub/linked")
    (old / "link").symlink_to("f0")
    os.setxattr(old / "f2", "user.a", b"1")
    os.chown(old / "sub", 1000, 1001)
    with (old / "sparse").open("wb") as sparse:
        sparse.truncate(8 << 20)
    content = digests(old)
    assert "partition enable" in dwfs("import", old, check=False).stderr
    site.node.request("partition enable", "/home", "--yes")

    (old / "/".join("d" * 201)).mkdir(parents=True)
    assert "200 levels" in dwfs("import", old, check=False).stderr
    os.removedirs(old / "/".join("d" * 201))

    staging = old.with_name(".old.importing")  # as an interrupted run leaves it
    staging.mkdir()
    (staging / "f2").write_bytes(b"the beginning")
    (staging / "removed since").mkdir()
    (staging / "f4").write_bytes((old / "f4").read_bytes())
    os.utime(staging / "f4", ns=(0, (old / "f4").stat().st_mtime_ns))
    finished = (staging / "f4").stat().st_ino
    os.mkfifo(old / "fifo")
    before = attributes(old)
    assert not json.loads(dwfs("import", old, "--dry-run", "--json").stdout)["directories"][0]["changed"]
    (report,) = json.loads(dwfs("import", old, "--json").stdout)["directories"]

    new = site.b.parent / "home" / "old"
    assert (report["entries"], report["copied"], (new / "f4").stat().st_ino) == (11, 10, finished)
    assert sorted(os.listdir(new.parent)) == ["old", "old.before-import"]
    assert attributes(new) == before
    (new / "fifo").unlink()
    assert (digests(new), (new / "sparse").stat().st_blocks) == (content, 0)
    assert partition_of(new.stat().st_ino)
    assert "already" in dwfs("import", old).stdout
    site.node.request("partition move", "/home/old", "--group", "1")
    assert digests(old) == content


def importable(site):
    """Return an ordinary directory in a partitioned one, as both mounts show it."""
    name = f"imports{next(_NUMBERS)}"
    fill(site.a.parent / name / "old")
    site.node.request("partition enable", f"/{name}", "--yes")
    return site.a.parent / name / "old", site.b.parent / name / "old"


@pytest.mark.long
def test_import_refuses_while_a_file_is_open_for_writing_and_leaves_the_original_read_only(site):
    here, there = importable(site)
    os.link(here / "f2", outside := here.parent / "outside")
    for tree, node in ((here, "n1"), (there, "n2")):
        with (tree / "sub/f1").open("ab"):
            refusal = dwfs("import", here, "--wait", "0", check=False).stderr
        assert f"old/sub/f1 is open for writing through {tree.parent.parent} on node {node}" in refusal
    with (there / "f0").open("rb"), (there.parent / "unrelated").open("wb"), ThreadPoolExecutor() as pool:
        with (there / "late").open("wb") as late:
            importing = pool.submit(dwfs, "import", here, "--wait", "60")
            with pytest.raises(TimeoutError):
                importing.result(1)
            late.write(b"acknowledged")
        importing.result()
    assert (there / "late").read_bytes() == b"acknowledged"

    original = there.with_name("old.before-import")
    assert errno_of(os.open, original / "f0", os.O_WRONLY) == errno.EROFS
    assert errno_of(os.mkdir, original / "sub/new") == errno.EROFS
    assert errno_of(os.rename, there.parent / "unrelated", original / "f0") == errno.EROFS
    durably(outside, b"still in use")
    shutil.rmtree(original / "sub")
    original = original.rename(there.with_name("kept"))
    wait_until(lambda: appends(original / "f0", b"x"), "a renamed original is writable")


@pytest.mark.long
def test_import_refuses_a_tree_that_contains_a_partition(site):
    here, there = importable(site)
    site.node.request("partition enable", f"/{here.parent.name}/old/sub", "--yes")
    (there / "sub/inner").mkdir()
    with (there / "sub/inner/log").open("ab"):
        assert "contains the partition ./sub/inner" in dwfs("import", here, check=False).stderr


@pytest.mark.long
def test_imports_on_two_mounts_exclude_each_other(site):
    here, there = importable(site)
    with ThreadPoolExecutor() as pool:
        with (here / "f0").open("ab"):
            first = pool.submit(dwfs, "import", here, "--wait", "60")
            wait_until(there.with_name(".old.importing").exists, "the first import has begun")
            assert "imported by another process" in dwfs("import", there, check=False).stderr
        first.result()
    assert sorted(os.listdir(here.parent)) == ["old", "old.before-import"]


def appends(path, data, directory=None):
    """Append to a file, and return False if it is read-only."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, dir_fd=directory)
    except OSError as error:
        if error.errno != errno.EROFS:
            raise
        return False
    os.write(descriptor, data)
    os.close(descriptor)
    return True


@pytest.mark.long
@pytest.mark.parametrize("pause_s", [0.05, 0.1, 0.2, 0.4, 0.8])
def test_no_write_that_races_with_an_import_is_lost(site, pause_s):
    here, there = importable(site)
    directory, count = os.open(there, os.O_RDONLY), 0  # as the working directory of a program
    with ThreadPoolExecutor() as pool:
        importing = pool.submit(wait_until, lambda: not dwfs("import", here, check=False).returncode, "it ends", 120)
        while count < 50 and appends("log", b"x", directory):
            count += 1
            time.sleep(pause_s * (1 + count / 10))
        os.close(directory)
        importing.result()
    assert (here / "log").read_bytes() == b"x" * count


@pytest.mark.long
def test_the_fence_of_a_killed_import_holds_for_a_new_mount_until_the_command_is_repeated(site):
    here, _ = importable(site)
    here.with_name(".old.importing").mkdir()
    os.getxattr(here, "dwfs.fence.frozen")
    third = site.cluster.machines[2]
    file = third.mount() / here.parent.name / "old/f0"
    assert not appends(file, b"x")
    dwfs("import", here)
    assert appends(file, b"x")
    third.unmount()


@pytest.mark.long
def test_import_refuses_during_an_upload_through_a_gateway(site, tmp_path):
    (here, _), half = importable(site), os.urandom(16 << 20)
    gateway = Gateway(site.cluster.machines[2].data, tmp_path / "gateway.log")
    try:
        s3 = gateway.s3(add_user(site.node.data, "uploader", 0))
        url = urlsplit(s3.generate_presigned_url("put_object", {"Bucket": here.parent.name, "Key": "old/sub/object"}))
        with closing(http.client.HTTPConnection(url.netloc)) as upload:
            upload.request("PUT", f"{url.path}?{url.query}", half, {"Content-Length": str(2 * len(half))})
            assert "old/sub is open for writing" in dwfs("import", here, check=False).stderr
            upload.send(half)
            assert upload.getresponse().status == 200
        dwfs("import", here)
    finally:
        gateway.stop()
    assert (here / "sub/object").read_bytes() == 2 * half


@pytest.mark.long
def test_a_client_only_mount_warms_a_partition_of_another_group(site, tmp_path):
    name, token = site.moved(), add_user(site.node.data, "warming", 0, "--role", "mount").token
    check_warmup(site.a / name, tmp_path, "--server", site.node.address, "--token", token, below=f"t/{name}")
