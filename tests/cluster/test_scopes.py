"""Scoped tokens, with real mounts and with a client that ignores its scope."""

import errno
import itertools
import os
import stat
from contextlib import ExitStack
from types import SimpleNamespace
from typing import get_args

import pytest
import trio

from dwd.codec.frame import FrameReader, encode_header
from dwd.model.cluster import parse_address
from dwd.model.cluster_version import NEWEST
from dwd.model.file_lock import FileLock
from dwd.model.identity import Identity
from dwd.model.ids import ROOT
from dwd.model.mount_audit import Action
from dwd.model.scope import Scope
from dwd.statemachine.schema import commands, file_commands, partition_commands
from dwd.statemachine.schema.outcomes import Refused
from dwd.wire import messages as wire
from dwfs.client.remote import RemoteDialer
from dwfs.config import RemoteOptions
from tests.cluster.test_remote_mounts import mount  # noqa: F401  fixture
from tests.gateway.conftest import gateways  # noqa: F401  fixture
from tests.gateway.harness import add_user
from tests.mount.test_warmup import check_warmup
from tests.mount.volume import durably, run

# ruff: noqa: F811 - the imported fixtures
pytestmark = [pytest.mark.mount, pytest.mark.slow]

UID, FILE, LOCK = 5000, stat.S_IFREG | 0o644, FileLock(1, False, True, 0, 10, 1)
_NAMES = (f"user{number}" for number in itertools.count())


class RawClient:
    """Sends any request."""

    def __init__(self, address, token):
        self.socket = trio.run(RemoteDialer(RemoteOptions((parse_address(address),), token)).dial)
        self.socket.settimeout(60)
        self.pushes, self._reader, self._numbers = [], FrameReader(), itertools.count(1, 4)

    def call(self, request):
        """Return the reply, or None if the server closes the connection."""
        body, reply = wire.encode_message(request), None
        self.socket.sendall(encode_header(1, len(body), 0) + body)
        while reply is None and (count := self.socket.recv_into(self._reader.space())):
            for frame in self._reader.received(count):
                if frame.correlation:
                    reply = wire.decode_reply(frame.body)
                else:
                    self.pushes.append(wire.decode_reply(frame.body))
        return reply

    def hello(self, session=None):
        return self.call(wire.Hello(1, session or os.urandom(16), "raw:/mnt", 1, (), version=NEWEST))

    def change(self, operation):
        if isinstance(operation, commands.FileData):
            return self.call(wire.Store(next(self._numbers), 0, (operation,), durable=False))
        return self.call(wire.Mutate(next(self._numbers), 0, operation))

    def batch(self, operation):
        changes, files = ((), (operation,)) if isinstance(operation, commands.FileData) else (((operation, 5),), ())
        return self.call(wire.Batch(next(self._numbers), 0, changes, files, 5))


def error_of(reply):
    reply = reply.outcomes[0] if isinstance(reply, wire.BatchApplied) else reply
    return reply.number if isinstance(reply, wire.Failed | Refused) else reply


def populate(directory, uid=0):
    (directory / "sub").mkdir(parents=True)
    durably(directory / "file", b"secret")
    os.setxattr(directory / "file", "user.a", b"secret")
    for path in (directory, directory / "file"):
        os.chown(path, uid, uid)
        path.chmod(0o700)
    return SimpleNamespace(directory=directory.stat().st_ino, file=(directory / "file").stat().st_ino)


def queries_about(target):
    directory, file = target.directory, target.file
    return [
        *(wire.Lookup(directory, b"file"), wire.ReadHashes(directory, 0), wire.ReadTree(directory, (), 9)),
        *(kind(directory, 0, 9) for kind in (wire.ReadDirectory, wire.TryReadDirectory)),
        *(wire.Read(file, 0, 9), wire.Locate(file, 0, 9), wire.ReadLocated(file, 0, 9, 1), wire.ReadNeighbors(file)),
        *(kind(file, 0) for kind in (wire.FindData, wire.MapShards)),
        wire.SetFence(directory, None),
        *(wire.FindOldData(file, 0, 9), wire.GetFingerprints(file, 0, 1), wire.GetXattr(file, b"user.a")),
    ]


def attribute_queries(file):
    kinds = (wire.GetInode, wire.GetAccess, wire.ListXattrs, wire.ListSnapshots)
    return [*(kind(file) for kind in kinds), wire.GetLock(file, LOCK)]


def changes_to(target, own):
    directory, file = target.directory, target.file
    moves = [(directory, b"file", own.directory, b"new"), (own.directory, b"file", directory, b"new")]
    return [
        *(commands.MakeNode(directory, b"new", 0, FILE, UID, UID), commands.Unlink(directory, b"file")),
        *(kind(directory, b"file", 7) for kind in (commands.UnlinkBy, commands.RemoveDirectoryBy)),
        *(commands.Link(file, own.directory, b"new"), commands.Link(own.file, directory, b"new")),
        *(commands.RemoveDirectory(directory, b"sub"), commands.SetAttributes(file, size=0)),
        *(commands.Rename(*move) for move in moves),
        *(commands.LeaveWhiteout(*move, True, 0, UID, UID) for move in moves),
        *(commands.SetXattr(file, b"user.b", b""), commands.RemoveXattr(file, b"user.a")),
        *(commands.FileData(file, inline=((0, b"x"),), mtime=1), file_commands.Allocate(file, 0, 1, True, False)),
        *(file_commands.CloneRange(own.file, 0, 1, file, 0), file_commands.CloneRange(file, 0, 1, own.file, 0)),
        *(kind(directory, 0, FILE, UID, UID) for kind in (file_commands.MakeUnnamed, file_commands.MakeUnmetered)),
        *(kind(directory, b"file", own.file) for kind in (file_commands.ReplaceEntry, file_commands.ReplaceOnCredit)),
        *(partition_commands.RemovePartitionRoot(directory), partition_commands.RemovePartitionStub(directory)),
    ]


def claims_on(target):
    directory, file = target.directory, target.file
    return [
        *(commands.TakeLease((file,), writes) for writes in (False, True)),
        *(commands.ShareDirectory((directory,), True), commands.ReserveName(1, directory, b"new")),
        *(commands.ReclaimLease((file,)), commands.PutLocks(file, (LOCK,)), file_commands.ReleaseUnnamed(file)),
        commands.FileData(file, atime=1),
    ]


def assert_refused(client, queries, changes, errors=(errno.EACCES,)):
    for query in queries:
        assert error_of(client.call(query)) in errors, query
    for change in changes:
        assert error_of(client.change(change)) in errors, change
        if isinstance(change, wire.WriteBack | commands.FileData):
            assert error_of(client.batch(change)) in errors, change


def assert_confined(client, outside, own):
    queries = queries_about(outside) + attribute_queries(outside.file)
    queries += [wire.GetQuota(1), wire.GetPartitionQuota(1, own.file), wire.Access(Action.OPEN, 0, 1, outside.file)]
    queries += [wire.CheckFences(outside.file), wire.ReportWriters((), (outside.file,))]
    changes = changes_to(outside, own) + claims_on(outside)
    assert_refused(client, queries, changes)
    node = commands.MakeNode(outside.directory, b"new", own.file + 1, FILE, UID, UID)
    assert error_of(client.batch(commands.MakeNodes(((node, 5),)))) == errno.EACCES
    tree = client.call(wire.ReadTree(own.directory, (outside.directory, ROOT), 99))
    assert {outside.directory, ROOT}.isdisjoint(directory.number for directory in tree.directories)
    assert client.call(wire.Read(own.file, 0, 9)) == wire.Bytes()
    return set(map(type, queries + changes))


@pytest.fixture(scope="module")
def node(shared_clusters):
    cluster = shared_clusters()
    cluster.begin(1, "--protection", "Replica2")
    cluster.machines[0].mount()
    return cluster.machines[0]


@pytest.fixture
def connect(node):
    with ExitStack() as stack:

        def open_client(user):
            client = RawClient(node.address, user.token)
            stack.enter_context(client.socket)
            return client

        yield open_client


def scoped(node, *options):
    return add_user(node.data, next(_NAMES), UID, "--role", "mount", *options)


def test_no_request_reaches_outside_the_directory(node, connect):
    own, outside = populate(node.path / "own"), populate(node.path / "other")
    node.request("snapshot create", "earlier")
    user = scoped(node, "--path", "/own")
    node.request("snapshot create", "later")
    (local,) = [row for row in node.request("status")["mounts"] if row["pid"]]
    client = connect(user)
    assert client.hello(bytes.fromhex(local["session"])).scope.root == own.directory
    assert local["session"] in [row["session"] for row in node.request("status")["mounts"] if row["pid"]]
    untested = {*get_args(wire.Request), *get_args(wire.Mutation)} - assert_confined(client, outside, own)
    assert {kind.__name__ for kind in untested} == {
        *("Mutate", "Store", "Batch", "Hello", "OpenSnapshot", "OpenGroup", "OpenReader", "Confine", "GetPartitionMap"),
        # These concern only the session itself.
        *("VolumeSpace", "Barrier", "Release", "Goodbye", "Recalled", "Measured", "Spans", "Renew", "Flushed"),
        *("TakeNumbers", "ReturnLeases", "RenewLocks", "ReserveSpace", "Identify"),
    }
    assert isinstance(client.change(commands.PutLocks(1 << 40, (LOCK,))), wire.Failed)  # a future inode
    assert connect(user).call(wire.Confine(Scope(Identity("root", 0, 0)))) is None
    assert connect(user).call(wire.OpenSnapshot(1, "earlier")).code == "not-permitted"
    snapshot, reader = connect(user), connect(user)
    snapshot.call(wire.OpenSnapshot(1, "later"))
    assert snapshot.call(wire.Read(own.file, 0, 9)) == wire.Bytes()
    assert_refused(snapshot, queries_about(outside) + attribute_queries(ROOT), ())
    assert reader.call(wire.OpenReader(1, 0, "raw:/mnt")) == wire.Acknowledged()
    assert_refused(reader, [wire.ReadLocated(outside.file, 0, 9, 1)], ())
    assert (node.path / "other/file").read_bytes() == b"secret"
    (node.path / "other/file").unlink()
    for name in ("earlier", "later"):
        node.request("snapshot rm", name, "--yes")
    client.call(wire.Goodbye())
    assert not [push for push in client.pushes if isinstance(push, wire.Orphaned)]


def test_a_read_only_token_changes_nothing(node, connect, mount):
    own = populate(node.path / "shown")
    user = scoped(node, "--path", "shown/", "--read-only")
    (client := connect(user)).hello()
    assert_refused(client, (), [*changes_to(own, own), commands.ReserveSpace(1)], (errno.EROFS,))
    assert not client.change(commands.TakeLease((own.file,), writes=True)).id
    client.call(wire.Goodbye())
    remote = mount(node.address, "--token", user.token)
    assert run("flock", "--shared", remote.path / "file", "cat", remote.path / "file").stdout == "secret"
    with pytest.raises(OSError, match="Read-only"):
        (remote.path / "new").touch()
    assert node.request("where", str(remote.path / "file"))["path"] == "/shown/file"
    assert "WARNING" not in remote.log


def test_a_squashed_token_acts_only_as_its_user(node, connect):
    own, private = populate(node.path / "team/own", UID), populate(node.path / "team/private")
    (client := connect(scoped(node, "--path", "/team", "--squash"))).hello()
    escalations = [
        *(commands.MakeNode(own.directory, b"new", 0, FILE, *owner) for owner in ((0, UID), (UID, 0))),
        *(commands.MakeNode(own.directory, b"new", 0, mode, UID, UID) for mode in (FILE | stat.S_ISUID, stat.S_IFBLK)),
        *(commands.SetAttributes(own.file, **field) for field in ({"uid": 0}, {"gid": 0}, {"mode": 0o4755})),
        *(commands.SetXattr(own.file, name, b"") for name in (b"trusted.a", b"security.capability")),
        *(commands.SetAttributes(private.file, mode=0o777), commands.PutLocks(private.file, (LOCK,))),
    ]
    assert_refused(client, queries_about(private), changes_to(private, own) + escalations, (errno.EACCES, errno.EPERM))
    lease = client.change(commands.TakeLease((own.directory, private.file), writes=True, count=4))
    assert lease.numbers == (own.directory,)
    made = commands.MakeNode(own.directory, b"new", lease.first, FILE, UID, UID)
    reply = client.batch(commands.MakeNodes(((made, 5),), ((commands.SetAttributes(lease.first, uid=0), 5),)))
    assert reply.outcomes[0].value == errno.EPERM
    client.call(wire.Goodbye())


def test_a_squashed_token_needs_the_directories_above_an_inode(node, connect):
    own, inner = populate(node.path / "above/own", UID), populate(node.path / "above/gate/inner")
    gate = node.path / "above/gate"
    run("chmod", "-R", "777", gate)
    for name in ("read", "written"):  # older than their directory, so only a walk from the top finds them
        durably(node.path / "above" / name, b"x")
        (node.path / "above" / name).chmod(0o666)
        os.renames(node.path / "above" / name, gate / name / "file")
    read, written = ((gate / name / "file").stat().st_ino for name in ("read", "written"))
    (client := connect(scoped(node, "--path", "/above", "--squash"))).hello()
    assert client.call(wire.Read(read, 0, 9)) == wire.Bytes()  # without a lookup, as after a failover
    assert isinstance(client.change(commands.FileData(written, inline=((0, b"y"),), mtime=1)), wire.Stored)
    gate.chmod(0o700)
    run("sync", gate)
    assert_refused(
        client, [*queries_about(inner), wire.Read(read, 0, 9)], changes_to(inner, own), (errno.EACCES, errno.EPERM)
    )
    os.link(gate / "inner/file", node.path / "above/link")
    run("sync", gate.parent)
    assert client.call(wire.Read(inner.file, 0, 9)) == wire.Bytes()
    client.call(wire.Goodbye())


def test_the_server_applies_the_rule_for_old_data_to_a_squashed_token(node, connect):
    top = node.path / "past"
    names = ("open", "renamed", "opened", "closed", "saved", "recreated", "moved")
    files = {name: populate(top / name / "d").file for name in names}
    run("chmod", "-R", "755", top)
    (top / "opened").chmod(0o700)
    client = connect(scoped(node, "--path", "/past", "--squash"))
    node.request("snapshot create", "past")
    changes = "chmod 755 opened; chmod 700 closed saved/d/file; sed -i d saved/d/file; rm -r recreated open"
    changes += "; mv moved/d/file closed; mv renamed/d/file renamed/d/other"
    run("sh", "-ec", f"cd {top}; {changes}; mkdir -m 700 recreated; sync .")
    client.call(wire.OpenSnapshot(1, "past"))
    for name in names[:2]:
        assert client.call(wire.Read(files.pop(name), 0, 9)) == wire.Bytes()
    assert_refused(client, [wire.Read(number, 0, 9) for number in files.values()], ())


def test_a_squashed_token_must_remove_privileges_before_it_writes(node, connect):
    own, path = populate(node.path / "programs", UID), node.path / "programs/file"
    (client := connect(scoped(node, "--path", "/programs", "--squash"))).hello()
    write = commands.FileData(own.file, inline=((0, b"x"),), mtime=1)
    os.setxattr(path, "security.capability", bytes.fromhex("0100000200200000") + bytes(12))
    assert error_of(client.change(write)) == errno.EPERM
    client.change(commands.RemoveXattr(own.file, b"security.capability"))
    assert isinstance(client.change(write), wire.Stored)
    path.chmod(0o2755)
    assert error_of(client.change(write)) == errno.EPERM


def test_a_scoped_mount_shows_its_directory_and_fails_forbidden_calls_at_once(node, mount, gateways):
    populate(node.path / "web", UID)
    durably(node.path / "web/roots")
    user = scoped(node, "--path", "/web", "--squash")
    remote = mount(node.address, "--token", user.token)
    run("cp", "-r", os.path.dirname(wire.__file__), remote.path / "copy")
    run("diff", "-r", remote.path / "copy", node.path / "web/copy")
    (remote.path / "new").write_bytes(b"new")
    for forbidden in (
        lambda: os.chown(remote.path / "new", 0, 0),
        lambda: (remote.path / "new").chmod(0o4755),
        lambda: os.open(remote.path / "roots", os.O_WRONLY),
        (remote.path / "sub/new").touch,
    ):
        with pytest.raises(PermissionError):
            forbidden()
    run("rm", "-r", remote.path / "copy")
    assert run("ls", "-a", remote.path).stdout.split() == [".", "..", "file", "new", "roots", "sub"]
    assert (node.path / "web/new").stat().st_uid == UID
    assert "ERROR" not in remote.log
    assert user.name in node.request("quota rm", "/web", check=False)["error"]["message"]
    assert gateways(node.data).request(user, "GET", "/v1/fs/").status == 401
    unscoped = scoped(node)
    report = str(node.request("security audit", check=False))
    assert [f"user {name} can mount every file" in report for name in (user.name, unscoped.name)] == [False, True]


def test_a_directory_that_cannot_be_bounded_is_refused(node):
    populate(node.path / "linked")
    os.link(node.path / "linked/file", node.path / "link")
    before = node.request("quota ls"), node.request("user ls")
    for options, cause in (
        (("--role", "mount", "--path", "/linked"), "hard links"),
        (("--role", "mount", "--path", "/link"), "not a directory"),
        (("--role", "mount", "--path", ""), "empty"),
        (("--read-only",), "--role mount"),
    ):
        assert cause in node.request("user add", "new", "--uid", "1", *options, check=False)["error"]["message"]
    assert (node.request("quota ls")["quotas_total"], node.request("user ls")) == (before[0]["quotas_total"], before[1])


def test_a_scoped_mount_is_warmed(node, tmp_path):
    (node.path / "warmed").mkdir()
    user = scoped(node, "--path", "/warmed", "--read-only", "--squash")
    check_warmup(node.path / "warmed", tmp_path, "--server", node.address, "--token", user.token)


def test_a_squashed_token_needs_the_current_permissions_in_a_snapshot(node, connect, mount):
    target, file = populate(node.path / "closing"), node.path / "closing/file"
    os.chown(file, 1, 1)
    file.parent.chmod(0o755)
    file.chmod(0o644)
    user = scoped(node, "--path", "/closing", "--squash")
    node.request("snapshot create", "open")
    old, client = mount(node.address, "--token", user.token).path / ".snapshots/open/file", connect(user)
    client.call(wire.OpenSnapshot(1, "open"))
    assert old.read_bytes() == file.read_bytes()
    mounted = mount(node.address, "--token", user.token, "-o", "snapshot=open").path / "file"
    assert mounted.read_bytes() == file.read_bytes()
    file.chmod(0o600)
    for path in (old, mounted):
        with pytest.raises(PermissionError):
            path.open("rb")
    assert_refused(client, [wire.Read(target.file, 0, 9)], ())
