"""Defragmentation: which data is rewritten, and when."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

import pytest
import trio

from dwd.codec.budget import Budget
from dwd.model.cluster_version import JOINED_EXTENTS
from dwd.model.ids import InodeNumber, LogIndex, NodeId, SessionId
from dwd.model.limits import FILE_BYTES_MAX
from dwd.model.segment import Extent
from dwd.model.units import KIB, MIB
from dwd.monitoring.defragmentation import DefragmentationMonitor
from dwd.statemachine.schema.commands import CloseSession, OpenSession, RaiseVersion, SetAttributes
from dwd.statemachine.schema.file_commands import CloneRange
from dwd.statemachine.schema.protection_commands import CreateSnapshot, DeleteSnapshot, DropSavedRows
from dwd.storage.files.space import AvailableSpace, SpaceTracker
from dwd.storage.maintenance.compaction import Compactor
from dwd.storage.maintenance.core.defragment_plan import find_candidates
from dwd.storage.maintenance.core.defragment_queue import BUSY_S, FILES_MAX, WRITES_MIN, DefragmentQueue
from dwd.storage.maintenance.defragmentation import FIRST_SCAN_S, RESCAN_S, RETRY_S, Defragmenter
from dwd.storage.maintenance.throttle import BackgroundThrottle
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from tests.unit.fixtures.fakes import DirectMetadata, MemorySegments
from tests.unit.fixtures.lone_hooks import backup_holds
from tests.unit.statemachine.volume import NONE, Volume

_PAGE = 4 * KIB
_SIZE = 256 * _PAGE


class World(Volume):
    """A volume with a defragmenter that sees its commands."""

    def __init__(self, version: int = JOINED_EXTENTS, budget: Budget | None = None) -> None:
        self.defragmenter = None
        super().__init__()
        self.state.put_version(version)
        self.free = 1 << 40
        self.random = random.Random(1)
        self.segments = MemorySegments(self, NONE)
        metadata = cast("Metadata", DirectMetadata(self))
        compactor = Compactor(metadata, cast("Segments", self.segments), collector=None)
        throttle = BackgroundThrottle(budget or Budget(), lambda: 0, sharers=lambda: 1)
        space = cast("SpaceTracker", self)
        self.defragmenter = Defragmenter(metadata, compactor, throttle, space, backup_holds(metadata), NONE)

    def space(self):
        return AvailableSpace(self.free, self.free)

    def outcome(self, operation, *arguments):
        outcome = super().outcome(operation, *arguments)
        if self.defragmenter is not None:
            self.defragmenter.applied(self.log[-1], outcome)
        return outcome

    def file(self, name: bytes = b"file", size: int = _SIZE) -> InodeNumber:
        number = self.make(name).number
        for offset in range(0, size, 4 * MIB):
            self.write(number, offset, self.random.randbytes(min(4 * MIB, size - offset)))
        return number

    def patch(self, number: InodeNumber, count: int = 100, start: int = 0, end: int = _SIZE) -> None:
        for offset in self.random.sample(range(start, end, _PAGE), count):
            self.write(number, offset, self.random.randbytes(_PAGE), inline=self.random.random() < 0.2)

    def extents(self, number: InodeNumber, start: int = 0, end: int = FILE_BYTES_MAX) -> int:
        return len(list(self.state.extents(number, start, end)))

    @property
    def stored(self) -> int:
        return sum(segment.length for segment in self.state.segments(b"S"))

    @property
    def rewritten(self) -> int:
        return self.defragmenter.statistics().bytes_rewritten

    @asynccontextmanager
    async def running(self, *, after_scan: bool = True) -> AsyncIterator[None]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.defragmenter.run)
            await trio.sleep(2 * FIRST_SCAN_S if after_scan else 0.1)
            yield
            nursery.cancel_scope.cancel()
        self.check()


async def test_a_patched_file_becomes_one_extent_and_its_inode_is_untouched(autojump_clock):
    world = World()
    async with world.running():
        number = world.file()
        world.patch(number)
        content, inode = world.read(number), world.inode(number)
        await trio.sleep(5)
    assert (world.extents(number), world.stored) == (1, _SIZE)
    assert (world.read(number), world.inode(number)) == (content, inode)


async def test_holes_stay_holes(autojump_clock):
    world = World()
    async with world.running():
        number = world.make(b"sparse").number
        world.patch(number, 200)
        content, inode = world.read(number), world.inode(number)
        await trio.sleep(5)
    assert (world.read(number), world.inode(number), world.stored) == (content, inode, 200 * _PAGE)
    assert world.segments.wanted == [NONE]


async def test_an_older_cluster_version_orders_the_data_once_and_joins_it_after_the_upgrade(autojump_clock):
    world = World(JOINED_EXTENTS - 1)
    number = world.file()
    world.patch(number)
    before = world.extents(number)
    for _ in range(2):
        async with world.running():
            assert (world.extents(number), world.stored, world.rewritten) == (before, _SIZE, _SIZE)
    async with world.running():
        world.do(RaiseVersion(JOINED_EXTENTS))
        await trio.sleep(2 * RESCAN_S)
    assert world.extents(number) == 1


async def test_a_new_leader_finds_fragmented_files_and_then_sleeps(autojump_clock):
    world = World()
    for name in range(1500):
        world.write(world.make(b"%d" % name).number, 0, b"small")
    number = world.file()
    world.patch(number)
    async with world.running():
        assert world.extents(number) == 1
        assert trio.lowlevel.current_statistics().seconds_to_next_deadline == float("inf")


def test_a_scan_finds_a_file_that_begins_at_the_end_of_a_page():
    world = World()
    for name in range(1020):
        world.write(world.make(b"%d" % name).number, 0, b"small")
    number = world.file()
    world.patch(number, 20)
    found, following = find_candidates(world.state, b"")
    assert (found, find_candidates(world.state, following)) == ([], ([number], None))


async def test_the_scan_of_a_large_volume_reads_a_fixed_number_of_rows_a_second(autojump_clock, monkeypatch):
    world, rows = World(), []
    number = world.make(b"large").number
    for index in range(60_000):
        world.state.put_extent(number, index * 8 * MIB, Extent(0, 8 * MIB, 1))
    scan = world.store.range
    monkeypatch.setattr(world.store, "range", lambda *bounds: (rows.append(1) or row for row in scan(*bounds)))
    with trio.move_on_after(60):
        await world.defragmenter.run()
    assert 32 * 1024 < len(rows) < 32 * 1024 + 60 * 256


async def test_a_few_patches_do_not_justify_a_rewrite(autojump_clock):
    world = World()
    async with world.running():
        world.patch(world.file(size=4 * MIB), 20, end=4 * MIB)
        await trio.sleep(2 * BUSY_S)
    assert not world.rewritten


async def test_only_the_cold_part_of_a_constantly_written_file_is_rewritten(autojump_clock):
    world = World()
    async with world.running():
        number = world.file(size=12 * MIB)
        world.patch(number, 200, end=8 * MIB)
        for step in range(int(2.2 * BUSY_S / 0.9)):
            world.patch(number, 1, 11 * MIB, 12 * MIB)
            await trio.sleep(0.9)
            assert step * 0.9 > BUSY_S - 2 or not world.rewritten
        assert world.extents(number, end=7 * MIB) == 1
        assert world.extents(number, 11 * MIB) > 200
        assert world.rewritten <= 8 * MIB


async def test_a_file_that_is_written_in_bursts_is_not_rewritten_after_each(autojump_clock):
    world = World()
    async with world.running():
        number = world.file()
        for _ in range(40):
            world.patch(number, 40)
            await trio.sleep(10)
    assert world.rewritten == 2 * _SIZE


@pytest.mark.parametrize("change", ["write", "truncate"])
async def test_a_change_during_the_copy_wins(autojump_clock, change, monkeypatch):
    world, expected = World(), []
    number = world.file()
    world.patch(number)
    write = world.segments.write

    async def write_late(*arguments):
        if change == "write":
            world.write(number, _SIZE // 2 + 1, b"newer" * 2000, inline=True)
        else:
            world.do(SetAttributes(number, size=_SIZE // 2 + 1))
        expected.append(world.read(number))
        return await write(*arguments)

    monkeypatch.setattr(world.segments, "write", write_late)
    async with world.running():
        assert [world.read(number)] == expected
        assert world.extents(number) <= 5


async def test_data_that_a_snapshot_holds_is_rewritten_only_after_its_deletion(autojump_clock):
    world = World()
    async with world.running():
        number = world.file()
        snapshot = world.do(CreateSnapshot("kept")).value
        world.patch(number)
        await trio.sleep(5)
        assert world.stored == _SIZE + 100 * _PAGE
        assert world.rewritten == 100 * _PAGE
        world.do(DeleteSnapshot(LogIndex(snapshot)))
        world.do(DropSavedRows(tuple(key for key in world.rows() if key.startswith(b"o"))))
        await trio.sleep(2 * RESCAN_S)
    assert (world.extents(number), world.stored) == (1, _SIZE)


@pytest.mark.parametrize("into_itself", [False, True])
async def test_cloned_data_is_not_duplicated(autojump_clock, into_itself):
    world = World()
    async with world.running():
        number = world.file()
        target = number if into_itself else world.make(b"clone").number
        assert world.do(CloneRange(target, _SIZE, _SIZE, number, 0, default=NONE)).value == _SIZE
        world.patch(number)
        content = world.read(number)
        await trio.sleep(5)
    assert (world.read(number), world.stored) == (content, _SIZE + 100 * _PAGE)


@pytest.mark.parametrize("problem", ["a backup is running", "free space is low"])
async def test_rewriting_pauses_and_resumes(autojump_clock, problem):
    world, session = World(), SessionId(b"s" * 16)
    async with world.running():
        label = "garbage hold 1" if "backup" in problem else "other"
        world.do(OpenSession(session, label, NodeId(0), daemon=True))
        world.free = world.free if "backup" in problem else MIB
        number = world.file()
        world.patch(number)
        await trio.sleep(5)
        assert (world.defragmenter.problem, world.rewritten) == (problem, 0)
        monitor = DefragmentationMonitor(world.defragmenter)
        assert [row.detail for row in monitor.rows()] == [f"0 B rewritten; files waiting: 1; paused: {problem}"]
        assert len(list(monitor.readings())) == 3
        world.do(CloseSession(session))
        world.free = 1 << 40
        await trio.sleep(2 * RETRY_S)
        assert (world.defragmenter.problem, world.extents(number)) == ("", 1)


async def test_the_background_budget_limits_the_rate(autojump_clock):
    world = World(budget=Budget(bytes_per_s=MIB // 50))
    async with world.running():
        for name in range(5):
            world.patch(world.file(b"%d" % name))
        await trio.sleep(150)
        assert world.rewritten == 3 * _SIZE


def test_the_queue_is_bounded_and_asks_for_a_scan():
    queue = DefragmentQueue()
    for number in range(FILES_MAX + 1):
        assert not queue.has_dropped
        queue.written(InodeNumber(number), 1, 0.0, WRITES_MIN)
    assert queue.has_dropped
    assert len(queue.waiting) == FILES_MAX
