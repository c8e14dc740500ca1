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
from dwd.statemachine.schema.file_commands import (
    Allocate,
    CloneRange,
    MakeUnmetered,
    MakeUnnamed,
    ReleaseUnnamed,
    ReplaceEntry,
    ReplaceOnCredit,
)
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.statemachine.schema.protection_commands import CreateSnapshot
from dwd.statemachine.schema.quota_commands import DropQuota, PutQuota, ScanQuota
from dwd.statemachine.schema.region_commands import CreateRegionGroup
from dwd.statemachine.schema.state import State
from tests.harness.sizes import sampled
from tests.unit.statemachine.schema.version_2_examples import pinned
from tests.unit.statemachine.volume import DIRECTORY, FILE, Volume

SESSION = b"s" * 16
GROUP = CreateRegionGroup(b"g" * 16, "east")


class QuotaVolume(Volume):
    def __init__(self, version=3):
        super().__init__()
        self.requests = count(1)
        self.do(commands.RaiseVersion(version))
        self.do(commands.OpenSession(SESSION, "mount"))
        self.top = self.make(b"top", DIRECTORY).number

    def request(self, operation, stamp=0):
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
        number = self.request(MakeUnnamed(parent, self.next_number, FILE, 0, 0)).inodes[0].number
        self.write(number, 0, data, inline=True)
        return number

    def entries(self):
        rows = self.store.range(*keys.table(b"D"))
        return [(keys.number_of(key), keys.entry_name(key), records.ENTRY.decode(raw).number) for key, raw in rows]


def random_change(volume, rng):
    state, entries = volume.state, volume.entries()
    inodes = [records.INODE.decode(raw) for _, raw in volume.store.range(*keys.table(b"I"))]
    directory = rng.choice([inode.number for inode in inodes if inode.is_directory and inode.links])
    file, other = (rng.choice([inode.number for inode in inodes if inode.is_regular] or [ROOT]) for _ in range(2))
    (parent, name, _), (new_parent, new_name, _) = (rng.choice(entries or [(ROOT, b"x", 0)]) for _ in range(2))
    unnamed = rng.choice([0, *(number for _, number in unnamed_rows.listed(state))])
    fresh, offset = b"%d" % rng.randrange(30), rng.randrange(50)
    return rng.choice([
        *[commands.MakeNode(directory, fresh, volume.next_number, rng.choice([FILE, DIRECTORY]), 0, 0)] * 5,
        *[commands.StoreData(None, (commands.FileData(file, (), ((offset, b"x" * rng.randint(1, 40)),)),))] * 3,
        *[commands.Rename(parent, name, directory, fresh)] * 3,
        commands.Rename(parent, name, new_parent, new_name, exchange=rng.random() < 0.5),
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


def subtree(volume, directory):
    found, entries = {directory}, volume.entries()
    while more := {number for parent, _, number in entries if parent in found} - found:
        found |= more
    return found


@pytest.mark.parametrize("seed", sampled(range(12), 3))
def test_counters_are_exact_under_random_changes_during_and_after_scans(seed, monkeypatch):
    monkeypatch.setattr(quotas, "_SCAN_ROWS", 2)
    volume, rng, checked = QuotaVolume(), random.Random(seed), 0
    linked = set()  # such a file may have been counted by another quota that was then removed
    for step in range(700):
        state, roll = volume.state, rng.random()
        if step > 150 and roll < 0.04:
            directories = [number for _, _, number in volume.entries() if volume.inode(number).is_directory]
            largest = max(
                rng.sample(directories, min(4, len(directories))), key=lambda number: volume.inode(number).size
            )
            volume.outcome(PutQuota(largest, rng.choice([0, 300]), rng.choice([0, 40])))
        elif roll < 0.045 and state.quotas.by_id:
            volume.do(DropQuota(rng.choice(list(state.quotas.by_id))))
        elif roll < 0.25 and (rows := list(volume.store.range(*keys.table(b"i")))):
            volume.do(ScanQuota(keys.number_of(rng.choice(rows)[0])))
        elif roll > 0.99:
            volume.do(CreateSnapshot(f"s{step}"))
            volume.state = State(volume.store)  # a restart
        elif isinstance(done := volume.request(random_change(volume, rng)), Done):
            linked.update(inode.number for inode in done.inodes if inode.links > 1 and not inode.is_directory)
        if step % 25:
            continue
        volume.check()
        for quota in (quota for quota in volume.state.quotas.by_id.values() if not quota.unscanned):
            inside = [volume.inode(number) for number in subtree(volume, quota.directory)]
            assert all(inode.project == quota.id or (inode.project and inode.number in linked) for inode in inside)
            checked += 1
    assert checked


def test_an_unmetered_file_counts_from_its_link_and_may_take_the_space_of_its_parts():
    volume = QuotaVolume(version=7)
    project = volume.limit(volume.top, 30, 1)
    volume.write(volume.make(b"part", parent=volume.top).number, 0, b"x" * 20)
    number = volume.request(MakeUnmetered(volume.top, volume.next_number, FILE, 0, 0)).inodes[0].number
    volume.write(number, 0, b"x" * 20)
    assert volume.usage(project) == (20, 1, 0)
    assert volume.request(ReplaceOnCredit(volume.top, b"object", number, credit=9)) == Refused(errno.EDQUOT)
    assert isinstance(volume.request(ReplaceOnCredit(volume.top, b"object", number, credit=20)), Done)
    assert volume.usage(project) == (40, 2, 0)


def test_unmetered_files_require_version_7_and_keep_their_encoding():
    volume, golden = QuotaVolume(version=6), pinned("commands_v7_uploads.txt")
    for operation in (MakeUnmetered(1, 7, FILE, 0, 0), ReplaceOnCredit(1, b"name", 7, True, None, (), 20)):
        assert volume.request(operation) == Refused(errno.EOPNOTSUPP)
        command, raw = commands.Command(1, operation, SESSION, 2, 1), golden[type(operation).__name__]
        assert (commands.encode_command(command), commands.decode_command(raw)) == (raw, command)


def test_limits_apply_except_to_changes_that_a_mount_has_acknowledged():
    volume = QuotaVolume()
    source = volume.make(b"source").number
    volume.write(source, 0, b"x" * 20)
    project = volume.limit(volume.top, 10, 1)
    file = volume.make(b"a", parent=volume.top).number
    make = commands.MakeNode(volume.top, b"b", volume.next_number, FILE, 0, 0)
    assert volume.refused(make) == errno.EDQUOT
    assert volume.request(MakeUnnamed(volume.top, volume.next_number, FILE, 0, 0)) == Refused(errno.EDQUOT)
    assert isinstance(volume.request(make, stamp=5), Done)
    assert volume.refused(CloneRange(file, 0, 20, source, 0, default=Protection(1, 0))) == errno.EDQUOT
    volume.write(file, 0, b"y" * 20)
    volume.do(CloneRange(file, 0, 20, source, 0, default=Protection(1, 0)))
    assert volume.usage(project) == (20, 2, 0)
    volume.do(commands.Unlink(volume.top, b"a"))
    assert volume.usage(project) == (0, 1, 20)
    volume.do(commands.Reap((file,)))
    assert volume.usage(project) == (0, 1, 0)


def test_quotas_forbid_nesting_and_cross_boundary_moves_until_removed():
    volume = QuotaVolume()
    inner, file = volume.make(b"inner", DIRECTORY, volume.top).number, volume.make(b"file").number
    early = volume.unnamed(inner, b"123")
    project = volume.limit(volume.top)
    assert volume.refused(commands.Rename(ROOT, b"file", inner, b"file")) == errno.EXDEV
    assert volume.refused(commands.Rename(volume.top, b"inner", ROOT, b"inner")) == errno.EXDEV
    assert volume.refused(commands.Link(file, inner, b"file")) == errno.EXDEV
    assert {volume.refused(PutQuota(number, 1, 1)) for number in (ROOT, inner)} == {errno.EEXIST}
    assert volume.refused(GROUP) == errno.EOPNOTSUPP
    volume.request(ReplaceEntry(inner, b"early", early))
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
    volume = QuotaVolume()
    lease = volume.request(commands.TakeLease((volume.top,), writes=False)).value
    project = volume.do(PutQuota(volume.top, 1, 1)).value
    assert volume.refused(ScanQuota(project)) == errno.EBUSY
    volume.request(commands.ReturnLeases((lease,)))
    assert volume.request(commands.TakeLease((volume.top,), writes=False)).value == 0
    volume.do(ScanQuota(project))
    assert volume.request(commands.TakeLease((volume.top,), writes=False)).value


def test_fsck_reports_a_wrong_counter():
    volume = QuotaVolume()
    project = volume.limit(volume.top)
    volume.state.put_quota(replace(volume.state.quotas.by_id[project], bytes=1))
    assert [defect.code for defect in volume.survey().defects] == ["wrong-quota-count"]


def test_version_2_has_no_quotas_replace_entry_or_content_versions():
    volume = QuotaVolume(2)
    assert volume.refused(PutQuota(volume.top, 1, 1)) == errno.EOPNOTSUPP
    assert volume.refused(ReplaceEntry(ROOT, b"top", 0)) == errno.EOPNOTSUPP
    assert volume.inode(volume.unnamed(ROOT, b"data")).content == 0


def test_content_version_follows_bytes_and_size_only():
    volume = QuotaVolume()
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


def test_replace_entry_checks_its_preconditions_and_orphans_the_old_file():
    volume = QuotaVolume()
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
        assert volume.request(replace(put, **fields)) == Refused(number), fields
    done = volume.request(replace(put, expected=(old.number, old.content, old.mtime)))
    assert (done.inodes[0], done.orphans) == (volume.find(b"file"), (old.number,))
    assert (volume.read(put.number), volume.state.find_xattr(put.number, b"user.a")) == (b"new", b"b")
    volume.check()
    assert volume.request(ReplaceEntry(ROOT, b"file", 0)).orphans == (put.number,)
    volume.check()
