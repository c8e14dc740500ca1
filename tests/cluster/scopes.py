"""A node with scoped users, and a client that sends any request."""

import errno
import itertools
import os
import stat
from types import SimpleNamespace

import pytest
import trio

from dwd.codec.frame import FrameReader, encode_header
from dwd.model.cluster import parse_address
from dwd.model.cluster_version import NEWEST
from dwd.model.file_lock import FileLock
from dwd.model.ids import ROOT
from dwd.model.mount_audit import Action
from dwd.statemachine.schema import commands, file_commands, partition_commands
from dwd.statemachine.schema.outcomes import Refused
from dwd.wire import messages as wire
from dwfs.client.remote import RemoteDialer
from dwfs.config import RemoteOptions
from tests.gateway.harness import add_user
from tests.mount.volume import durably

UID, FILE, LOCK = 5000, stat.S_IFREG | 0o644, FileLock(1, False, True, 0, 10, 1)
_NAMES = (f"user{number}" for number in itertools.count())


class RawClient:
    """Sends any request."""

    def __init__(self, address, token):
        dialer = RemoteDialer(RemoteOptions((parse_address(address),), token))
        self.socket, self.identity = trio.run(dialer.dial), dialer.identity
        self.socket.settimeout(60)
        self.pushes, self._reader, self._numbers = [], FrameReader(), itertools.count(1, 4)

    def call(self, request, payload=b""):
        """Return the reply, or None if the server closes the connection."""
        body, reply = wire.encode_message(request), None
        self.socket.sendall(encode_header(1, len(body), len(payload)) + body + payload)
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

    def pack(self, contents):
        """Store the contents of some files, given by inode number, next to each other in one segment."""
        starts = itertools.accumulate(map(len, contents.values()), initial=0)
        files = tuple(commands.FileData(number, ((0, len(data), next(starts)),)) for number, data in contents.items())
        return self.call(wire.Store(next(self._numbers), 0, files, durable=True), b"".join(contents.values()))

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
        wire.MapReads(file, 0, 9, b"", reads_files=False),
        wire.MapNeighbors(file, b"", reads_files=False),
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


def scoped(node, *options):
    return add_user(node.data, next(_NAMES), UID, "--role", "mount", *options)
