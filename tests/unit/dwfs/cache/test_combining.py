"""Combined commands leave the state that the separate changes would."""

import errno
import random

import pytest
from msgspec.structs import replace

from dwd.model.ids import ROOT
from dwd.statemachine.namespace import acl, leases
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.commands import (
    Link,
    MakeNode,
    MakeNodes,
    RaiseVersion,
    Rename,
    SetAttributes,
    SetXattr,
    TakeLease,
    Unlink,
)
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.wire.peer_checks import check_peer_request
from dwd.wire.peer_messages import Forward, Forwarded
from dwfs.cache.changes import Change
from dwfs.cache.combining import combine
from tests.harness.sizes import size
from tests.unit.statemachine.namespace.returning_mounts import A, Mounts
from tests.unit.statemachine.volume import DIRECTORY, FILE

# u::rwx,u:5:rw-,g::r-x,m::rwx,o::---
ACL = bytes.fromhex("02000000 01000700ffffffff 0200060005000000 04000500ffffffff 10000700ffffffff 20000000ffffffff")


def leased_volume():
    volume = Mounts()
    volume.do(RaiseVersion(7))
    volume.request(A, TakeLease((ROOT,), True, 1000, volume.next_number))
    return volume


def changes_of(volume, operations):
    outcomes = ((operation, at, volume.request(A, operation, at)) for at, operation in enumerate(operations, 1))
    return [Change(operation, at, done, at) for operation, at, done in outcomes if isinstance(done, Done)]


def random_operations(volume, rng):
    for unused in range(2, 80):
        inodes = [inode for inode in map(volume.state.find_inode, range(1, unused)) if inode]
        directories = [inode.number for inode in inodes if inode.is_directory]
        number, parent, other = rng.choice(inodes[-3:]).number, *rng.choices(directories[-2:], k=2)
        name, new_name = rng.choices([b"a", b"b", b"c"], k=2)
        frequent = [
            MakeNode(parent, name, unused, FILE, 1, 2),
            MakeNode(parent, name, unused, DIRECTORY, 1, 2),
            Rename(parent, name, parent, new_name),
            SetAttributes(number, mode=rng.randrange(0o10000)),
            SetAttributes(number, gid=unused),
            SetAttributes(rng.choice([number, parent]), mtime=-unused),
        ]
        rare = [
            Rename(parent, name, other, new_name, exchange=rng.random() < 0.5),
            Link(number, parent, name),
            Unlink(parent, name),
            SetAttributes(number, size=unused),
            SetXattr(parent, acl.DEFAULT, ACL, False, False),
        ]
        yield rng.choice(frequent * 5 + rare)


def contents(volume):
    inodes = [replace(inode, changed=0, content=0) for inode in map(volume.state.find_inode, range(1, 80)) if inode]
    entries = {key: records.ENTRY.decode(raw).number for key, raw in volume.store.range(*keys.table(b"D"))}
    return inodes, entries, [volume.state.find_xattr(inode.number, acl.ACCESS) for inode in inodes]


@pytest.mark.parametrize("seed", range(size(30, 1000)))
def test_combining_preserves_the_resulting_state(seed):
    expected, volume = leased_volume(), leased_volume()
    changes = changes_of(expected, random_operations(expected, random.Random(seed)))
    steps = combine(changes)
    for step in steps:
        check_peer_request(Forward((Forwarded(A, 1, 0, step.operation),)))
        outcome = volume.request(A, step.operation, step.changes[-1].stamp)
        assert all(isinstance(part, Done) for _, part in step.outcomes(outcome))
    assert contents(volume) == contents(expected)
    volume.check()


def test_a_refused_inode_does_not_affect_the_others():
    operations = [MakeNode(ROOT, b"a", 2, FILE, 0, 0), SetAttributes(2, mode=0), MakeNode(ROOT, b"b", 3, FILE, 0, 0)]
    (step,), volume = combine(changes_of(leased_volume(), operations)), leased_volume()
    volume.make(b"a")
    *refused, last = (outcome for _, outcome in step.outcomes(volume.request(A, step.operation, 5)))
    assert refused == [Refused(errno.EEXIST)] * 2
    assert last.inodes[0] == volume.find(b"b")


def test_an_unreserved_number_is_refused():
    command = MakeNodes(((MakeNode(ROOT, b"a", 5000, FILE, 0, 0), 5),))
    assert leased_volume().request(A, command, 5) == Done(value=errno.ESTALE)


def test_a_volume_that_has_become_a_region_fences_the_whole_batch():
    volume = leased_volume()
    volume.state.volume.region = 1
    assert volume.request(A, MakeNodes(((MakeNode(ROOT, b"a", 2, FILE, 0, 0), 5),)), 5) == leases.FENCED
    assert volume.create(b"b", 3) == leases.FENCED
