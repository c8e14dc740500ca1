"""The trash against a model, over random histories: its size is true, and a clean restore has restored everything."""

import errno
import stat
from contextlib import nullcontext
from typing import NamedTuple
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from dwd.model.cluster_version import NEWEST
from dwd.model.errors import NamespaceRefusal, NotFound
from dwd.model.protection import Protection
from dwd.model.units import NS_PER_S
from dwd.operations.trash import commands as service
from dwd.operations.trash.group_trash import GroupTrash
from dwd.operations.trash.recount import TrashRecounter
from dwd.statemachine.apply import apply
from dwd.statemachine.namespace import queries
from dwd.statemachine.schema import commands as c
from dwd.statemachine.schema import keys, records, trash_settings
from dwd.statemachine.schema.file_commands import CloneRange, MakeUnnamed
from dwd.statemachine.schema.outcomes import Refused
from dwd.statemachine.schema.protection_commands import CreateSnapshot, DeleteSnapshot, PutDocument
from dwd.statemachine.schema.shared_rows import used_bytes
from dwd.storage.maintenance.core.metadata_check import survey
from dwd.wire.admin.trash import TrashRestoreRequest
from tests.harness.sizes import sampled, size
from tests.unit.statemachine.namespace.snapshot_history import MODE, History


class Removed(NamedTuple):
    time: int
    actor: int
    path: str
    value: object
    parents: tuple[int, ...]


class Volume(History):
    """The trash services on a volume in memory, for which this is the metadata, the session and the clock."""

    def __init__(self, seed=0):
        self.seconds, self.removed, self.actor = 10_000, [], 0
        super().__init__(seed)
        self.refresh = self.barrier = self.catch_up = AsyncMock()
        self.do(c.RaiseVersion(NEWEST))
        self.do(PutDocument(keys.TRASH_SETTINGS, trash_settings.NAME, b'{"seconds":86400}', None))
        self.space = Mock(overhead=1.0)
        self.own, self.recounter = GroupTrash(self, self.space, Mock(), self), TrashRecounter(self, self.space)
        self.trash = service.TrashCommands(
            metadata=self, mounts=AsyncMock(**{"flush.return_value": []}), files=None, space=self.space, clock=self,
            reader=Mock(read=self.read_range), fan_out=Mock(exist=False, table=self.state.partitions), own=self.own,
            run_command=Mock(),
        )  # fmt: skip

    def now_ns(self):
        return self.seconds * NS_PER_S + self.index

    def do(self, operation):
        self.index += 1
        return apply(self.state, self.index, c.Command(self.now_ns(), operation))

    async def perform(self, operation):
        if isinstance(operation, MakeUnnamed):  # it needs a real session
            raise NamespaceRefusal(errno.EOPNOTSUPP)
        if isinstance(operation, c.MakeNode):
            operation = replace(operation, number=self.state.volume.next_number)
        outcome = self.do(replace(operation, default=MODE) if isinstance(operation, CloneRange) else operation)
        if isinstance(outcome, Refused):
            raise NamespaceRefusal(outcome.number)
        return outcome

    async def read_range(self, number, offset, length):
        return self.read(self.state, self.state.inode(number), offset)[:length]

    def walk(self, parents=(1,), path=""):
        """Yield the path, inode and ancestors of each entry, in the order of `rm -r`."""
        for entry in queries.list_directory(self.state, parents[-1], 0, 999)[0]:
            if entry.inode.is_directory:
                yield from self.walk((*parents, entry.inode.number), f"{path}/{entry.name.decode()}")
            yield f"{path}/{entry.name.decode()}", entry.inode, parents

    def value(self, inode):
        if inode.is_directory:
            return "directory"
        return self.read(self.state, inode), self.state.find_xattr(inode.number, b"user.a"), inode.mtime

    def contents(self):
        return {path: self.value(inode) for path, inode, _ in self.walk()}

    def create(self, path, data=b"1", xattr=b"1", mode=0o755):
        """Create a file and its directories, unless a name is taken. All files have the same time."""
        parent, (*names, last) = 1, path.encode().split(b"/")[1:]
        for name in names:
            self.do(c.MakeNode(parent, name, self.state.volume.next_number, stat.S_IFDIR | mode, 0, 0))
            if not stat.S_ISDIR((entry := self.state.entry(parent, name)).kind):
                return None
            parent = entry.number
        if isinstance(
            self.do(c.MakeNode(parent, last, number := self.state.volume.next_number, 0o100644, 0, 0)), Refused
        ):
            return None
        self.do(c.StoreData(self.segment(data), (c.FileData(number, ((0, len(data), 0),), mtime=1),)))
        self.do(c.SetXattr(number, b"user.a", xattr))
        return number

    def remove(self, top):
        self.seconds, self.actor = self.seconds + 10, self.actor + 1
        for path, inode, parents in [row for row in self.walk() if _within(row[0], top)]:
            self.removed.append(Removed(self.seconds, self.actor, path, self.value(inode), parents))
            kind = c.RemoveDirectoryBy if inode.is_directory else c.UnlinkBy
            self.do(c.Reap(self.do(kind(parents[-1], path.rpartition("/")[2].encode(), self.actor)).orphans))

    async def restore(self, path, **options):
        return await self.trash.restore(TrashRestoreRequest(path=path, **options), Mock())

    async def purge(self, count):
        await self.own._purge_oldest(self.own._oldest(count=count))


def _within(path, top):
    return f"{path}/".startswith(f"{top}/")


@pytest.fixture(autouse=True)
def _no_daemon(monkeypatch):
    monkeypatch.setattr(service, "local_session", lambda volume, *_: nullcontext(Mock(change=volume.perform)))
    monkeypatch.setattr(service, "GroupData", lambda *_: AsyncMock())


async def _check_restore(volume, top, seconds):
    """Restore, compare with the model, and take out of the model what has left the trash."""
    options, before = {"since": f"{seconds}s"} if seconds else {}, volume.contents()
    listed = {(row.actor, row.parent, row.name.decode()) for row in _visible(volume)}
    below = [
        row for row in volume.removed if _within(row.path, top) and (not seconds or row.time > volume.seconds - seconds)
    ]
    kept = [row for row in below if _identity(row) in listed]
    if not kept:
        with pytest.raises(NotFound):
            await volume.restore(top, **options)
        return
    asked = [row for row in below if seconds or row.actor == kept[-1].actor]
    planned = await volume.restore(top, dry_run=True, **options)
    assert volume.contents() == before
    report, after = await volume.restore(top, **options), volume.contents()

    assert replace(planned, dry_run=False, problems=()) == replace(report, problems=())
    assert before.items() <= after.items(), "nothing is overwritten"
    wanted = {(row.path, row.value) for row in asked}
    assert {row for row in after.items() - before.items() if row[1] != "directory"} <= wanted
    if report.clean:
        assert wanted <= after.items()
    elif len(listed) == len(volume.removed):  # nothing has been purged, so only a conflict is an excuse
        files = [row.path for row in asked if row.value != "directory"]
        rivals = [row.path for row in asked] + list(before)
        blocked = any(_within(row.path, path) for row in asked for path in before if before[path] != "directory")
        assert blocked or any(sum(_within(rival, path) for rival in rivals) > 1 for path in files), report.problems
    gone = listed - {(row.actor, row.parent, row.name.decode()) for row in _visible(volume)}
    assert all(after[row.path] == row.value for row in volume.removed if _identity(row) in gone)
    volume.removed = [row for row in volume.removed if _identity(row) not in gone]


def _identity(row):
    return row.actor, row.parents[-1], row.path.rpartition("/")[2]


def _visible(volume):
    rows = (records.REMOVAL.decode(raw) for _, raw in volume.state.store.range(*keys.table(b"0")))
    return [row for row in rows if not row.is_hidden]


@pytest.mark.parametrize("seed", sampled(range(size(20, 400)), 3))
async def test_a_restore_is_clean_only_if_everything_is_back(seed):
    volume = Volume(seed)
    rng = volume.rng

    def path(least, most):
        return "".join("/" + rng.choice(names) for names in ("ab", "abc", "abcdef")[: rng.randint(least, most)])

    for _ in range(120):
        roll = rng.random()
        if roll < 0.5:
            volume.create(path(2, 3), rng.choice([b"1", b"2"]), rng.choice([b"1", b"1", b"2"]))
        elif roll < 0.55 and (files := [inode for _, inode, _ in volume.walk() if inode.is_regular]):
            volume.do(c.Link(rng.choice(files).number, rng.choice(list(volume.walk()))[2][-1], b"c"))
        elif roll < 0.78:
            volume.remove(path(1, 3))
        elif roll < 0.85 and seed % 2:
            await volume.purge(rng.randint(1, 8))
        else:
            await _check_restore(volume, path(1, 2), rng.choice([0, 0, 25, 55, 5005]))
    assert survey(volume.state, lambda _: None).defects == []


async def test_since_restores_every_directory_that_had_the_path():
    volume = Volume()
    for name in "12345":
        volume.create(f"/inbox/{name}")
        volume.remove("/inbox")
    report = await volume.restore("/inbox", since="10m")
    assert (report.clean, report.files, report.directories, _visible(volume)) == (True, 5, 1, [])


async def test_the_files_of_a_private_directory_do_not_join_a_public_one():
    volume = Volume()
    for name, mode in (("secret", 0o700), ("public", 0o755)):
        volume.create(f"/d/{name}", mode=mode)
        volume.remove("/d")
    assert "wider permissions" in (await volume.restore("/d", since="10m")).problems[0]
    assert volume.contents().keys() == {"/d", "/d/public"}


@pytest.mark.parametrize(("data", "is_clean"), [(b"1.0.1", True), (b"1.0.2", False)])
async def test_equal_size_and_time_do_not_make_a_file_restored(data, is_clean):
    volume = Volume()
    volume.create("/app/VERSION", b"1.0.1")
    volume.remove("/app")
    volume.create("/app/VERSION", data)
    assert (await volume.restore("/app")).clean == is_clean


def _change_sharing(volume):
    rng, state = volume.rng, volume.state
    roll, files = rng.random(), [inode.number for _, inode, _ in volume.walk()]
    if roll < 0.3 or not files:
        volume.create(f"/{rng.randrange(6)}", rng.randbytes(rng.randint(1, 40)))
    elif roll < 0.55:
        volume.do(
            CloneRange(rng.choice(files), rng.randrange(50), 60, rng.choice(files), rng.randrange(9), default=MODE)
        )
    elif roll < 0.75:
        volume.remove(f"/{rng.randrange(6)}")
    elif roll < 0.8:
        volume.do(c.SetAttributes(rng.choice(files), size=rng.randrange(20)))
    elif roll < 0.83:
        volume.do(CreateSnapshot(str(volume.index)))
    elif roll < 0.87 and state.snapshots.by_id:
        volume.do(DeleteSnapshot(rng.choice(list(state.snapshots.by_id))))
    elif roll < 0.9:
        volume.reclaim()
    elif roll < 0.95 and (rows := volume.own._oldest()):
        volume.do(c.PurgeTrash((rng.choice(rows)[0],)))
    elif segments := list(state.segments(b"S")):
        segment = rng.choice(segments)
        volume.do(volume.relocation(list(queries.live_extents_in_ranges(state, segment, state.contents(segment.id)))))


@pytest.mark.parametrize("seed", sampled(range(size(30, 600)), 3))
async def test_each_file_counts_the_bytes_that_purging_it_frees(seed):
    volume = Volume(seed)
    rng, state = volume.rng, volume.state
    for _ in range(rng.randint(30, 150)):
        _change_sharing(volume)
        if rng.random() < 0.7:
            await volume.recounter.round()
    await volume.recounter.round()
    assert not await volume.recounter.round()
    assert survey(state, lambda _: None).defects == []
    remaining = used_bytes(state) - state.trash_usage.bytes
    for key, _ in volume.own._oldest():
        volume.do(c.PurgeTrash((key,)))
        assert used_bytes(state) - state.trash_usage.bytes == remaining
    assert state.trash_usage.bytes == 0


async def test_data_in_a_cheaper_mode_makes_space_for_less():
    volume = Volume()
    volume.space.overhead = Protection(1, 1).overhead
    volume.create("/a", bytes(100))
    volume.remove("/a")
    await volume.recounter.round()
    volume.state.reload()
    assert (volume.state.trash_usage.bytes, volume.state.trash_usage.saved) == (100, 50)
