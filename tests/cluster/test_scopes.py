"""Scoped tokens, with real mounts and with a client that ignores its scope."""

import errno
import os
import stat
from contextlib import ExitStack
from typing import get_args

import pytest

from dwd.model.identity import Identity
from dwd.model.ids import ROOT
from dwd.model.scope import Scope
from dwd.statemachine.schema import commands
from dwd.wire import messages as wire
from tests.cluster.remote_mounts import mount  # noqa: F401  fixture
from tests.cluster.scopes import (
    FILE,
    LOCK,
    UID,
    RawClient,
    assert_confined,
    assert_refused,
    attribute_queries,
    changes_to,
    error_of,
    node,
    populate,
    queries_about,
    scoped,
)
from tests.gateway.conftest import gateways  # noqa: F401  fixture
from tests.mount.volume import durably, run
from tests.mount.warmup import check_warmup

__all__ = ["node"]

# ruff: noqa: F811 - the imported fixtures
pytestmark = [pytest.mark.mount, pytest.mark.slow]


@pytest.fixture
def connect(node):
    with ExitStack() as stack:

        def open_client(user):
            client = RawClient(node.address, user.token)
            stack.enter_context(client.socket)
            return client

        yield open_client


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
        "ReportReads",
        *("TakeNumbers", "ReturnLeases", "RenewLocks", "ReserveSpace", "Identify", "GetDataCertificate"),
        "IdentifyLocal",
        *("MarkedBatch", "ClaimJournal", "GetJournalKey"),  # tests/lease_simulation/test_local_journal.py
    }
    assert client.call(wire.GetDataCertificate()) == wire.DataCertificate()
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


@pytest.mark.long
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
