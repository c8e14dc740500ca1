"""Audited mounts and directories, on real daemons and mounts."""

import errno
import json
import os
import socket
from contextlib import contextmanager, suppress

import pytest

from dwd.model.cluster_version import NEWEST
from dwd.model.mount_audit import UNRECORDED, Action, Principal
from dwd.model.upload_names import UPLOADS_GID
from dwd.statemachine.schema import commands, file_commands
from dwd.wire import messages as wire
from tests.cluster.remote_mounts import mount  # noqa: F401  fixture
from tests.cluster.scopes import FILE, RawClient, assert_refused, error_of, populate, queries_about
from tests.gateway.harness import add_user
from tests.mount.native_reads import uncached, until_native
from tests.mount.volume import durably, dwfs, run, wait_until
from tests.partitions.volumes import digests, fill, groups_of, partitioned
from tests.regions.conftest import sites  # noqa: F401  fixture
from tests.security.audit.harness import codes, records, states
from tests.security.compliance.audited_mounts import accesses, actions, grant, protect
from tests.security.compliance.profiles import SECRET, new_key, refusal, refused_mount, serve

# ruff: noqa: F811 - the imported fixtures
pytestmark = [pytest.mark.mount, pytest.mark.slow]


def fails(operation):
    with suppress(OSError):
        operation()
        return False
    return True


@contextmanager
def unwritable_log(node):
    node.announce("audit log|profile hipaa")
    log, moved = node.data / "audit", node.data.parent / "audit-moved"
    log.rename(moved)
    log.touch()
    try:
        yield
    finally:
        log.unlink()
        moved.rename(log)


@pytest.fixture
def ward(volumes):
    """A protected volume, whose mount has cached /ward/chart before the profile was enabled."""
    volume = volumes()
    serve(volume, "--key-file", new_key(volume.root))
    (volume.mount() / "ward").mkdir()
    durably(volume.path / "ward/chart", SECRET)
    assert (volume.path / "ward/chart").read_bytes() == SECRET
    protect(volume)
    return volume


def test_each_open_of_a_cached_file_has_a_durable_record(ward):
    chart = ward.path / "ward/chart"
    assert chart.read_bytes() == chart.read_bytes() == SECRET
    with chart.open("r+b", buffering=0) as file:
        ward.wait_for_another_daemon(ward.kill_daemon())
        assert os.statvfs(ward.path)  # the mount has reconnected
        assert file.read() == SECRET
        file.write(b"!")
        os.fsync(file)
    found = accesses(ward)
    assert [record["action"] for record in found[:4]] == ["open", "open", "open", "resume"]
    assert {(record["user"], record["path"], record["host"]) for record in found} == {
        ("doctor", "/ward/chart", socket.gethostname())
    }
    assert states(ward) == ["ok"]
    assert "audited mounts" in json.dumps(ward.request("top"))
    assert "dwfs_audit_mount_accesses_total" in json.dumps(ward.request("metrics show"))


@pytest.mark.long
@pytest.mark.parametrize("is_shared", [False, True])
def test_changes_are_recorded_once_with_their_current_paths(ward, is_shared):
    top = ward.mount("-o", "subdir=/ward", at="second") if is_shared else ward.path / "ward"
    (top / "a").mkdir()
    (top / "a/new").write_bytes(b"x")
    (top / "a/new").chmod(0o600)
    (top / "a").rename(top / "b")
    os.link(top / "b/new", top / "link")
    (top / "link").unlink()
    (top / "chart").chmod(0o600)
    os.setxattr(top / "chart", "user.a", b"1")
    assert (os.listdir(top / "b"), (top / "b/new").read_bytes()) == (["new"], b"x")
    assert os.getxattr(top / "chart", "user.a") == b"1"
    ward.request("snapshot create", "flushed")
    assert actions(ward) == [
        *(("create", "/ward/a"), ("create", "/ward/a/new"), ("rename", "/ward/a"), ("link", "/ward/b/new")),
        *(("remove", "/ward/link"), ("setattr", "/ward/chart"), ("setxattr", "/ward/chart"), ("opendir", "/ward/b")),
        *(("open", "/ward/b/new"), ("getxattr", "/ward/chart")),
    ]
    assert [record["target"] for record in accesses(ward) if "target" in record] == ["/ward/b", "/ward/link"]
    assert not any("path_verified" in record for record in accesses(ward))


@pytest.mark.long
def test_a_new_file_is_readable_through_the_descriptor_that_created_it(ward):
    for path, flag in ((ward.path / "new", os.O_CREAT), (ward.path, os.O_TMPFILE)):
        with os.fdopen(os.open(path, os.O_RDWR | flag), "r+b", buffering=0) as file:
            file.write(content := os.urandom(3 << 20))
            os.fsync(file)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            assert os.pread(file.fileno(), len(content), 0) == content
    assert [action for action, _ in actions(ward)] == ["create", "resume"] * 2


def test_the_end_of_a_grant_stops_native_reads(ward):
    durably(ward.path / "ward/scan", os.urandom(2 << 20))
    with uncached(ward.path / "ward/scan") as pread:
        until_native(ward.path, pread)
        ward.request("compliance revoke", "doctor")
        with pytest.raises(PermissionError):
            pread(0, 4096)


def test_the_end_of_a_grant_stops_opens_changes_and_cached_reads(ward):
    chart = ward.path / "ward/chart"
    assert "Permission denied" in run("cat", "chart", cwd=chart.parent, user=5000, check=False).stderr
    assert [(record["user"], record["outcome"]) for record in accesses(ward)] == [("uid:5000", "not-permitted")]
    with chart.open("rb", buffering=0) as file:
        assert file.read() == SECRET
        ward.request("compliance revoke", "doctor")
        for operation in (lambda: os.pread(file.fileno(), 9, 0), chart.read_bytes, chart.unlink, chart.touch):
            with pytest.raises(PermissionError):
                operation()
        assert fails(lambda: os.listdir(ward.path))
        grant(ward, "doctor", "--expires", "4s")
        assert os.pread(file.fileno(), 99, 0) == SECRET
        wait_until(lambda: fails(lambda: os.pread(file.fileno(), 9, 0)), "the grant expires")
    assert "DWFS_ACCESS_DENIED" in codes(ward)
    ward.request("compliance disable", "hipaa", "--reason", "closed", "--yes")
    assert chart.read_bytes() == SECRET


@pytest.mark.long
def test_nothing_opens_while_the_log_cannot_be_written(ward):
    chart = ward.path / "ward/chart"
    assert chart.read_bytes() == SECRET
    with unwritable_log(ward):
        for operation in (chart.read_bytes, chart.unlink, (ward.path / "new").mkdir):
            with pytest.raises(OSError, match=os.strerror(errno.EIO)):
                operation()
        assert "error" in ward.request("sql", "SELECT path FROM files", check=False)
    assert chart.read_bytes() == SECRET


@pytest.mark.long
def test_a_snapshot_mount_is_audited_and_has_no_disk_cache(ward, tmp_path):
    ward.request("snapshot create", "monday")
    (ward.path / "ward").rename(ward.path / "moved")
    chart = ward.mount("-o", "snapshot=monday", "--cache-dir", str(tmp_path), at="old") / "ward/chart"
    assert chart.read_bytes() == SECRET
    last = accesses(ward)[-1]
    assert (last["path"], last["snapshot"], list(tmp_path.iterdir())) == ("/ward/chart", "monday", [])
    (ward.path / "moved").rename(ward.path / "ward")
    ward.request("snapshot create", "tuesday")
    browsed = ward.path / "ward/.snapshots/tuesday/chart"
    assert browsed.read_bytes() == SECRET
    assert [row["path"] for row in accesses(ward) if row.get("snapshot") == "tuesday"] == ["/ward/chart"]
    ward.request("compliance revoke", "doctor")
    assert fails(browsed.read_bytes)
    assert fails(chart.read_bytes)


@pytest.mark.long
def test_sql_and_restores_need_a_grant(ward):
    ward.request("snapshot create", "monday")
    calls = [("sql", "SELECT path FROM files"), ("usage",), ("snapshot restore", "monday", "/ward", "--to", "/copy")]
    calls += [("trash ls",), ("trash empty", "--yes")]
    for call in calls:
        ward.request(*call)
    authorized = [record for record in records(ward, "--kind", "access") if "authorized" in record["detail"]]
    assert [record["action"] for record in authorized] == [call[0] for call in calls]
    assert calls[0][1] in authorized[0]["detail"]
    ward.request("compliance revoke", "doctor")
    assert all("require a grant" in refusal(ward, *call) for call in calls)
    for conflict in ("12", "1:branch"):
        assert "require a grant" in refusal(ward, "conflict resolve", conflict, "--keep=winner", "--yes")


@pytest.mark.long
def test_files_reach_a_host_path_only_with_a_grant(ward, volumes, tmp_path):
    backups, key, first, second = tmp_path / "backups", ("--key-file", ward.root / "root.key"), volumes(), volumes()
    extract = ("conflict extract", "1:none", tmp_path / "out")
    one_file = ("--path", "/ward/chart", "--to", tmp_path)
    granted = ward.request("backup create", backups)["id"]
    first.request("backup restore", backups, *key)
    assert [record["user"] for record in records(serve(first), "--action", "backup restore")] == ["doctor"]
    assert "has no branch" in refusal(ward, *extract)
    ward.request("compliance revoke", "doctor")
    ward.request("backup create", backups)
    for backup in ((), ("--backup", granted)):
        assert "require a grant" in refusal(second, "backup restore", backups, *key, *backup)
        assert not (second.data / "store").exists()
        assert "require a grant" in refusal(second, "backup restore", backups, *key, *backup, *one_file)
    second.request("backup restore", backups, *key, *one_file, "--emergency-access", "urgent")
    assert ((tmp_path / "chart").read_bytes(), len(list(tmp_path.glob("dwfs-audit-*")))) == (SECRET, 1)
    second.request("backup restore", backups, *key, "--emergency-access", "site lost")
    assert "site lost" in str(records(serve(second), "--action", "backup restore"))
    assert fails((second.mount() / "ward/chart").read_bytes)
    assert "require a grant" in refusal(ward, *extract)
    ward.unmount()
    ward.stop_daemon()
    assert "start the daemon" in refusal(ward, *extract)


@pytest.mark.long
def test_only_an_audited_directory_is_recorded(volumes):
    top = (volume := volumes()).mount()
    for name in ("audited", "other"):
        populate(top / name)
    os.link(top / "audited/file", top / "other/link")
    for path, cause in (("/other/file", "not a directory"), ("/missing", "no such file")):
        assert cause in refusal(volume, "audit directory add", path)
    assert "not an audited directory" in refusal(volume, "audit directory rm", "/other", "--yes")
    volume.request("audit directory add", "/audited")
    volume.request("audit directory rm", "/audited", "--dry-run")
    assert [row["path"] for row in volume.request("audit directory ls")["directories"]] == ["/audited"]
    assert (top / "other/file").read_bytes() == (top / "other/link").read_bytes()
    durably(top / "other/new")
    (top / "audited").rename(top / "moved")
    (top / "other").rename(top / "moved/other")
    assert (top / "moved/other/file").read_bytes() == b"secret"
    (top / "audited").mkdir()
    volume.request("audit directory rm", "/audited", "--yes")
    assert (top / "moved/file").read_bytes() == b"secret"
    assert actions(volume, "--user", f"uid:{os.geteuid()}") == [
        *(("open", "/other/link"), ("rename", "/audited"), ("rename", "/other")),
        *(("open", "/moved/other/file"), ("create", "/audited")),
    ]


def reads_of(target):
    """Return the requests that need a record. A lookup or a fence reveals no content."""
    return [query for query in queries_about(target) if not isinstance(query, wire.Lookup | wire.SetFence)]


def assert_enforced(node, client, target, path):
    """Check a client that announces nothing, and then a false name."""
    assert_refused(client, reads_of(target), (), (UNRECORDED,))
    links = ((target.file, target.directory, b"false"),)
    client.call(wire.Access(Action.OPENDIR, 0, 1, target.directory))
    tree = client.call(wire.ReadTree(target.directory, (), 99))
    assert [directory.number for directory in tree.directories] == [target.directory]
    copy = client.change(commands.MakeNode(target.directory, b"copy", 0, FILE, 0, 0)).done.inodes[0].number
    client.change(file_commands.CloneRange(copy, 0, 6, target.file, 0))
    client.batch(commands.FileData(target.file, inline=((0, b"x"),), mtime=1))
    client.call(wire.Access(Action.OPEN, 0, 1, target.file, links=links))
    assert client.call(wire.Read(target.file, 0, 9)) == wire.Bytes()
    assert client.call(wire.Access(Action.OPEN, 0, 1, -1)).code == "bad-request"
    created, *others = accesses(node, "--source", "127.0.0.1")[-4:]
    assert (created["action"], created["path"]) == ("create", f"{path}/copy")
    assert [(record["action"], record["inode"], record["path_verified"]) for record in others] == [
        (action, str(target.file), "false") for action in ("clone", "write", "open")
    ]
    client.call(wire.Goodbye())


@pytest.mark.long
def test_every_node_enforces_records_and_grants_for_client_only_mounts(clusters, mount, tmp_path):
    cluster, key = clusters(), new_key(tmp_path)
    first, second = cluster.machine(), cluster.machine()
    first.init("--key-file", key)
    first.serve()
    second.join(first.token(), "--key-file", key)
    second.serve()
    target = populate(first.mount() / "ward", 5000)
    durably(first.path / "ward/scan", scan := os.urandom(6 << 20))
    first.request("snapshot create", "monday")
    nurse = add_user(first.data, "nurse", 5000, "--role", "mount", "--squash", "--path", "/ward")
    doctor, server = protect(first), ("--server", second.address)
    assert "user nurse has none" in refused_mount(None, tmp_path / "refused", *server, "--token", nurse.token)
    grant(first, "nurse")
    remote = mount(second.address, "--token", nurse.token).path
    with (remote / "scan").open("rb", buffering=0) as file:
        assert file.read() == scan
        assert actions(second, "--action", "open") == [("open", "/ward/scan")], accesses(second)
        record = accesses(second)[-1]
        assert (record["user"], record["path"], record["host"]) == ("nurse", "/ward/scan", "127.0.0.1")
        first.request("compliance revoke", "nurse")
        assert fails(lambda: os.pread(file.fileno(), 9, 0))
    grant(first, "nurse")
    wait_until(lambda: not fails((remote / "file").read_bytes), "the mount is admitted again")
    client, reader, snapshot, old = (RawClient(second.address, doctor.token) for _ in range(4))
    with client.socket, reader.socket, snapshot.socket, old.socket:
        assert "current release" in old.call(wire.Hello(1, bytes(16), "old:/mnt", 1, (), version=6)).message
        reader.call(wire.OpenReader(1, 0, "raw:/mnt"))
        assert error_of(reader.call(wire.ReadLocated(target.file, 0, 9, 1))) == UNRECORDED
        snapshot.call(wire.OpenSnapshot(1, "monday", 0, NEWEST))
        assert_refused(snapshot, reads_of(target), (), (UNRECORDED,))
        client.hello()
        assert error_of(client.call(wire.Access(Action.OPEN, 77, 1, target.file))) == errno.EACCES
        assert_enforced(second, client, target, "/ward")


@pytest.mark.long
def test_partitions_in_other_groups_are_audited(clusters, tmp_path):
    cluster = clusters()
    top, node = partitioned(cluster, 1, "--key-file", str(new_key(tmp_path))), cluster.machines[0]
    target, files = populate(top / "ward/raw"), fill(top / "ward/files")
    node.request("audit directory add", "/t")
    with (top / "ward/files/f2").open("rb", buffering=0) as file:
        node.request("partition split", "/t/ward")
        wait_until(lambda: groups_of(node)["/t/ward"], "the partition has moved")
        assert len(file.read()) == 300_000
    node.request("audit directory add", "/t/ward/files/sub")
    node.request("audit directory rm", "/t", "--yes")
    start = str(accesses(node)[-1]["seq"] + 1)
    assert digests(top / "ward/files") == files
    assert {path for _, path in actions(node, "--start", start)} == {
        f"/t/ward/files/sub{name}" for name in ("", "/f1", "/f3", "/f5")
    }
    doctor = protect(node)
    client, renamed = RawClient(node.address, doctor.token), RawClient(node.address, doctor.token)
    with client.socket, renamed.socket:
        for connection in (client, renamed):
            connection.call(wire.OpenGroup(1, 1, "raw:/mnt"))
        assert renamed.call(wire.Identify(Principal("elsewhere"))) is None
        client.call(wire.Hello(1, bytes(16), "gateway rest=https://localhost:1", 1, (), version=NEWEST))
        assert_enforced(node, client, target, "/t/ward/raw")
    node.request("compliance revoke", "doctor")
    with pytest.raises(PermissionError):
        (top / "ward/files/f2").read_bytes()


@pytest.mark.long
def test_a_replica_region_audits_its_mounts_before_and_after_a_promotion(sites):
    primary, replica = sites("east"), sites("west")
    replica.enter(primary)
    populate(primary.mount() / "ward")
    chart = replica.mount() / "ward/file"
    wait_until(lambda: chart.exists() and chart.read_bytes(), "the file is replicated")
    replica.request("audit directory add", "/ward")
    assert chart.read_bytes() == b"secret"
    replica.request("region promote")
    durably(chart)
    assert actions(replica) == [("open", "/ward/file")] * 2


@pytest.mark.long
def test_the_same_user_opens_protected_files_after_the_primary_is_lost(sites, mount, tmp_path):
    key = ("--key-file", new_key(tmp_path))
    primary, replica = sites("east", options=key), sites("west", options=key)
    replica.enter(primary)
    for region in (primary, replica):
        region.request("user replication enable")
    doctor = protect(primary)
    durably(primary.mount() / "chart", SECRET)
    chart = mount(replica.address, "--token", doctor.token).path / "chart"
    wait_until(lambda: chart.exists() and chart.stat().st_size, "the file is replicated")
    primary.unmount()
    primary.kill()
    replica.request("region promote", "--force")
    assert chart.read_bytes() == SECRET
    assert actions(replica, "--user", "doctor", "--action", "open") == [("open", "/chart")]


@pytest.mark.long
def test_an_audited_directory_works_with_gateways_disk_caches_and_backups(volumes, gateways, tmp_path):
    volume, restored = volumes(), volumes()
    populate(volume.mount("--cache-dir", str(tmp_path / "cache")) / "ward")
    durably(volume.path / "ward/scan", scan := os.urandom(3 << 20))
    volume.request("audit directory add", "/ward")
    volume.request("snapshot create", "monday")
    dwfs("warmup", volume.path / "ward")
    assert ("open", "/ward/scan") in actions(volume)
    gateway, user = gateways(volume.data), add_user(volume.data, "root", 0)
    for query in ("", "?snapshot=monday"):
        assert gateway.request(user, "GET", f"/v1/fs/ward/scan{query}").body == scan
    volume.request("backup create", tmp_path / "backups")
    restored.request("backup restore", tmp_path / "backups")
    assert (restored.mount() / "ward/scan").read_bytes() == scan
    assert actions(restored) == [("open", "/ward/scan")]


@pytest.mark.long
def test_rmdir_records_the_removal_of_unfinished_uploads_once(ward):
    upload = "/bucket/.dwfs-uploads/" + "0" * 32
    (ward.path / upload[1:]).mkdir(parents=True)
    durably(ward.path / upload[1:] / "00001", b"x")
    os.chown(ward.path / "bucket/.dwfs-uploads", -1, UPLOADS_GID)
    ward.remount()
    (ward.path / "bucket").rmdir()
    ward.request("snapshot create", "flushed")
    removed = [path for action, path in actions(ward) if action == "remove"]
    assert removed == ["/bucket", f"{upload}/00001", upload, "/bucket/.dwfs-uploads"]
