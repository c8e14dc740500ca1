"""Quota counters and scans, content versions, and ReplaceEntry."""

import errno
import random
from itertools import count

import pytest
from msgspec.structs import replace

from dwd.model.ids import ROOT
from dwd.model.protection import Protection
from dwd.statemachine.namespace import quotas
from dwd.statemachine.schema import commands, keys, records, unnamed_rows
from dwd.statemachine.schema.file_commands import Allocate, CloneRange, MakeUnnamed, ReleaseUnnamed, ReplaceEntry
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.statemachine.schema.protection_commands import CreateSnapshot
from dwd.statemachine.schema.quota_commands import DropQuota, PutQuota, ScanQuota
from dwd.statemachine.schema.region_commands import CreateRegionGroup
from dwd.statemachine.schema.state import State
from tests.unit.statemachine.volume import DIRECTORY, FILE, Volume

SESSION = b"s" * 16
GROUP = CreateRegionGroup(b"g" * 16, "east")


class Limited(Volume):
    def __init__(self, version=3):
        super().__init__()
        self.requests = count(1)
        self.do(commands.RaiseVersion(version))
        self.do(commands.OpenSession(SESSION, "mount"))
        self.top = self.make(b"top", DIRECTORY).number

    def ask(self, operation, stamp=0):
        """Apply a command for the session, which must change no file if it is refused."""
        return self.outcome(operation, SESSION, next(self.requests), stamp=stamp)

    def limit(self, directory, size=0, inodes=0):
        project = self.do(PutQuota(directory, size, inodes)).value
        while self.state.quotas.scanning:
            self.do(ScanQuota(project))
        return project

    def usage(self, project):
        quota = self.state.quotas.by_id[project]
        return quota.bytes, quota.inodes, quota.orphan_bytes

    def unnamed(self, parent, data=b""):
        number = self.ask(MakeUnnamed(parent, self.next_number, FILE, 0, 0)).inodes[0].number
        self.write(number, 0, data, inline=True)
        return number

    def entries(self):
        rows = self.store.range(*keys.table(b"D"))
        return [(keys.number_of(key), keys.entry_name(key), records.ENTRY.decode(raw).number) for key, raw in rows]


def random_change(volume, draw):
    state, entries = volume.state, volume.entries()
    inodes = [records.INODE.decode(raw) for _, raw in volume.store.range(*keys.table(b"I"))]
    directory = draw.choice([one.number for one in inodes if one.is_directory and one.links])
    file, other = (draw.choice([one.number for one in inodes if one.is_regular] or [ROOT]) for _ in range(2))
    (parent, name, _), (new_parent, new_name, _) = (draw.choice(entries or [(ROOT, b"x", 0)]) for _ in range(2))
    unnamed = draw.choice([0, *(number for _, number in unnamed_rows.listed(state))])
    fresh, offset = b"%d" % draw.randrange(30), draw.randrange(50)
    return draw.choice([
        *[commands.MakeNode(directory, fresh, volume.next_number, draw.choice([FILE, DIRECTORY]), 0, 0)] * 5,
        *[commands.StoreData(None, (commands.FileData(file, (), ((offset, b"x" * draw.randint(1, 40)),)),))] * 3,
        *[commands.Rename(parent, name, directory, fresh)] * 3,
        commands.Rename(parent, name, new_parent, new_name, exchange=draw.random() < 0.5),
        commands.LeaveWhiteout(parent, name, directory, fresh, True, volume.next_number, 0, 0),
        commands.Link(file, directory, fresh),
        commands.Unlink(parent, name),
        commands.RemoveDirectory(parent, name),
        commands.SetAttributes(file, size=offset),
        commands.Reap(tuple(state.orphans())[:2]),
        Allocate(file, offset, 9, punch=True, extend=False),
        CloneRange(file, offset, 30, other, 0),
        MakeUnnamed(directory, volume.next_number, FILE, 0, 0),
        ReplaceEntry(parent, name, unnamed),
        ReleaseUnnamed(unnamed),
    ])  # fmt: skip


def below(volume, directory):
    found, entries = {directory}, volume.entries()
    while more := {number for parent, _, number in entries if parent in found} - found:
        found |= more
    return found


@pytest.mark.parametrize("seed", range(12))
def test_counters_are_exact_under_random_changes_during_and_after_scans(seed, monkeypatch):
    monkeypatch.setattr(quotas, "_SCAN_ROWS", 2)
    volume, draw, checked = Limited(), random.Random(seed), 0
    linked = set()  # such a file may have been counted by another quota that was then removed
    for step in range(700):
        state, chance = volume.state, draw.random()
        if step > 150 and chance < 0.04:
            directories = [number for _, _, number in volume.entries() if volume.inode(number).is_directory]
            largest = max(draw.sample(directories, min(4, len(directories))), key=lambda one: volume.inode(one).size)
            volume.outcome(PutQuota(largest, draw.choice([0, 300]), draw.choice([0, 40])))
        elif chance < 0.045 and state.quotas.by_id:
            volume.do(DropQuota(draw.choice(list(state.quotas.by_id))))
        elif chance < 0.25 and (rows := list(volume.store.range(*keys.table(b"i")))):
            volume.do(ScanQuota(keys.number_of(draw.choice(rows)[0])))
        elif chance > 0.99:
            volume.do(CreateSnapshot(f"s{step}"))
            volume.state = State(volume.store)  # a restart
        elif isinstance(done := volume.ask(random_change(volume, draw)), Done):
            linked.update(one.number for one in done.inodes if one.links > 1 and not one.is_directory)
        if step % 25:
            continue
        volume.check()
        for quota in (one for one in volume.state.quotas.by_id.values() if not one.unscanned):
            inside = [volume.inode(number) for number in below(volume, quota.directory)]
            assert all(one.project == quota.id or (one.project and one.number in linked) for one in inside)
            checked += 1
    assert checked


def test_limits_apply_except_to_what_a_mount_has_acknowledged():
    volume = Limited()
    source = volume.make(b"source").number
    volume.write(source, 0, b"x" * 20)
    project = volume.limit(volume.top, 10, 1)
    file = volume.make(b"a", parent=volume.top).number
    make = commands.MakeNode(volume.top, b"b", volume.next_number, FILE, 0, 0)
    assert volume.refused(make) == errno.EDQUOT
    assert volume.ask(MakeUnnamed(volume.top, volume.next_number, FILE, 0, 0)) == Refused(errno.EDQUOT)
    assert isinstance(volume.ask(make, stamp=5), Done)
    assert volume.refused(CloneRange(file, 0, 20, source, 0, default=Protection(1, 0))) == errno.EDQUOT
    volume.write(file, 0, b"y" * 20)
    volume.do(CloneRange(file, 0, 20, source, 0, default=Protection(1, 0)))
    assert volume.usage(project) == (20, 2, 0)
    volume.do(commands.Unlink(volume.top, b"a"))
    assert volume.usage(project) == (0, 1, 20)
    volume.do(commands.Reap((file,)))
    assert volume.usage(project) == (0, 1, 0)


def test_boundaries_nesting_and_removal():
    volume = Limited()
    inner, file = volume.make(b"inner", DIRECTORY, volume.top).number, volume.make(b"file").number
    early = volume.unnamed(inner, b"123")
    project = volume.limit(volume.top)
    assert volume.refused(commands.Rename(ROOT, b"file", inner, b"file")) == errno.EXDEV
    assert volume.refused(commands.Rename(volume.top, b"inner", ROOT, b"inner")) == errno.EXDEV
    assert volume.refused(commands.Link(file, inner, b"file")) == errno.EXDEV
    assert {volume.refused(PutQuota(number, 1, 1)) for number in (ROOT, inner)} == {errno.EEXIST}
    assert volume.refused(GROUP) == errno.EOPNOTSUPP
    volume.ask(ReplaceEntry(inner, b"early", early))
    volume.do(commands.Rename(ROOT, b"top", ROOT, b"renamed"))
    assert volume.usage(project) == (3, 2, 0)
    volume.do(DropQuota(project))
    volume.do(commands.Rename(ROOT, b"file", inner, b"file"))
    volume.limit(volume.make(b"empty", DIRECTORY).number)
    volume.do(commands.RemoveDirectory(ROOT, b"empty"))
    assert not volume.state.quotas.by_id
    volume.do(GROUP)
    assert volume.refused(PutQuota(volume.top, 1, 1)) == errno.EOPNOTSUPP


def test_a_scan_excludes_leases():
    volume = Limited()
    lease = volume.ask(commands.TakeLease((volume.top,), writes=False)).value
    project = volume.do(PutQuota(volume.top, 1, 1)).value
    assert volume.refused(ScanQuota(project)) == errno.EBUSY
    volume.ask(commands.ReturnLeases((lease,)))
    assert volume.ask(commands.TakeLease((volume.top,), writes=False)).value == 0
    volume.do(ScanQuota(project))
    assert volume.ask(commands.TakeLease((volume.top,), writes=False)).value


def test_fsck_reports_a_wrong_counter():
    volume = Limited()
    project = volume.limit(volume.top)
    volume.state.put_quota(replace(volume.state.quotas.by_id[project], bytes=1))
    assert [defect.code for defect in volume.survey().defects] == ["wrong-quota-count"]


def test_version_2_has_none_of_this():
    volume = Limited(2)
    assert volume.refused(PutQuota(volume.top, 1, 1)) == errno.EOPNOTSUPP
    assert volume.refused(ReplaceEntry(ROOT, b"top", 0)) == errno.EOPNOTSUPP
    assert volume.inode(volume.unnamed(ROOT, b"data")).content == 0


def test_content_version_follows_bytes_and_size_only():
    volume = Limited()
    file, source = volume.make(b"file").number, volume.unnamed(ROOT, b"source")
    for operation, changes in (
        (commands.StoreData(None, (commands.FileData(file, (), ((0, b"data"),)),)), True),
        (commands.StoreData(None, (commands.FileData(file, atime=5),)), False),
        (commands.AppendData(None, (commands.FileData(file, (), ((0, b"more"),)),)), True),
        (commands.SetAttributes(file, mode=0o600, mtime=7), False),
        (commands.SetAttributes(file, size=2), True),
        (commands.SetXattr(file, b"user.a", b"b"), False),
        (Allocate(file, 0, 1, punch=True, extend=False), True),
        (commands.Rename(ROOT, b"file", ROOT, b"other"), False),
        (CloneRange(file, 0, 3, source, 0), True),
    ):
        before = volume.inode(file).content
        volume.do(operation)
        assert volume.inode(file).content == (len(volume.log) if changes else before), operation


def test_replace_entry():
    volume = Limited()
    old = volume.write(volume.make(b"file").number, 0, b"old").inodes[0]
    put = ReplaceEntry(ROOT, b"file", volume.unnamed(ROOT, b"new"), xattrs=((b"user.a", b"b"),))
    for fields, number in (
        ({"name": b"top"}, errno.EISDIR),
        ({"replace": False}, errno.EEXIST),
        ({"expected": (old.number, old.content - 1, old.mtime)}, errno.ESTALE),
        ({"name": b"absent", "expected": (old.number, old.content, old.mtime)}, errno.ESTALE),
        ({"number": old.number}, errno.ENOENT),
        ({"xattrs": ((b"user.a", b"b"), (b"", b""))}, errno.ERANGE),
    ):
        assert volume.ask(replace(put, **fields)) == Refused(number), fields
    done = volume.ask(replace(put, expected=(old.number, old.content, old.mtime)))
    assert (done.inodes[0], done.orphans) == (volume.find(b"file"), (old.number,))
    assert (volume.read(put.number), volume.state.find_xattr(put.number, b"user.a")) == (b"new", b"b")
    volume.check()
    assert volume.ask(ReplaceEntry(ROOT, b"file", 0)).orphans == (put.number,)
    volume.check()
