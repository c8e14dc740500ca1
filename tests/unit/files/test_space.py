"""Figures of room, and that no disk that hangs stands in the way of whoever asks for them."""

import threading
from pathlib import Path
from typing import cast

import attrs
import pytest
import trio
import trio.testing

from dwd.bricks import bricks as module
from dwd.bricks.bricks import Bricks
from dwd.bricks.conditions import Condition
from dwd.bricks.io.directory import BrickDirectory
from dwd.files.space import SpaceTracker
from dwd.model.errors import NoSpace
from dwd.model.ids import BrickId
from dwd.model.protection import Protection
from dwd.model.units import GIB, MIB
from dwd.ports import BrickSpace
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore
from tests.unit.fixtures.brick_set import make

ONE, TWO = BrickId(1), BrickId(2)
METADATA = BrickSpace(GIB, GIB // 2, 7)


@attrs.define(eq=False)
class Disks:
    """What BrickDirectory.space() says, by brick, and who asked."""

    free: dict[int, int]
    gate: dict[int, threading.Event] = attrs.Factory(dict)  # it hangs until this is set
    asked: list[int] = attrs.Factory(list)
    asked_by_the_loop: list[int] = attrs.Factory(list)

    def space(self, brick: BrickDirectory) -> BrickSpace:
        """Each brick is on a device of its own."""
        self.asked.append(brick.id)
        if threading.current_thread() is threading.main_thread():
            self.asked_by_the_loop.append(brick.id)
        if brick.id in self.gate:
            self.gate[brick.id].wait(20)
        return BrickSpace(8 * GIB, self.free[brick.id], 100 + brick.id)


@pytest.fixture
def disks(monkeypatch: pytest.MonkeyPatch) -> Disks:
    """Two, with 4 GiB free each."""
    made = Disks({1: 4 * GIB, 2: 4 * GIB})
    monkeypatch.setattr(BrickDirectory, "space", lambda brick: made.space(brick))  # noqa: PLW0108 - a method, which gets its brick
    monkeypatch.setattr(module, "_MEASURE_S_MAX", 0.05)
    return made


@attrs.define
class Files:
    """What the keeper asks of the state."""

    used: int = 0
    has_garbage: bool = False
    store = MemoryStore()  # no segment is shared

    @property
    def volume(self) -> "Files":
        """The counters."""
        return self


async def keeper(bricks: Bricks, disks: Disks, files: Files | None = None) -> SpaceTracker:
    """Mirrored on two bricks; who asked before is forgotten."""
    disks.asked.clear()
    disks.asked_by_the_loop.clear()
    await bricks.measure()
    return SpaceTracker(bricks, Protection(1, 1), cast("State", files or Files()), lambda: METADATA, lambda: 0)


async def test_nothing_asks_a_disk_on_the_loop(tmp_path: Path, disks: Disks) -> None:
    """Attaching, looking, losing, finding again, measuring, and every question: threads do all of it."""
    bricks, made = make(tmp_path, 2)
    space = await keeper(bricks, disks)
    records = bricks.records()
    bricks.detach(TWO)
    bricks.attach(made[2], records[TWO], lambda: made[2])
    (tmp_path / "1").rename(tmp_path / "away")
    assert not await bricks.inspect(ONE)
    (tmp_path / "away").rename(tmp_path / "1")
    assert await bricks.inspect(ONE)
    await space.measure()
    assert (space.room().available > 0, sorted(bricks.rooms())) == (True, [1, 2])
    with space.room_for(MIB):
        pass
    assert disks.asked
    assert disks.asked_by_the_loop == []


async def test_bricks_that_are_away_are_not_full(tmp_path: Path, disks: Disks) -> None:
    """All of them hang for a moment when the machine has too much to do: nobody may hear that the volume is full."""
    bricks, _ = make(tmp_path, 2)
    space = await keeper(bricks, disks)
    before = space.room().available
    for number in (ONE, TWO):
        bricks.write_is_late(number, "a write")
    await space.measure()
    assert space.room().available == before > 0
    for number in (ONE, TWO):
        bricks.write_ended(number, "a write")
    disks.free = {1: 0, 2: 0}
    await space.measure()
    assert space.room().available == 0


async def test_the_volume_does_not_shrink_while_something_is_removed(tmp_path: Path, disks: Disks) -> None:
    """What was removed is in no file, and not free yet: it counts until its room was measured."""
    bricks, _ = make(tmp_path, 2)
    files = Files(used=GIB)
    space = await keeper(bricks, disks, files)
    await space.measure()
    before, available = space.total(), space.room().available
    assert before == GIB + available
    files.used, files.has_garbage = 0, True
    await space.measure()
    assert (space.total(), space.room().available) == (before, available)
    files.has_garbage = False
    assert space.total() == before, "the shards have gone, and the bricks were not measured since"
    disks.free = {1: 5 * GIB, 2: 5 * GIB}
    await space.measure()
    assert space.total() == space.room().available == before
    disks.free = {1: 3 * GIB, 2: 3 * GIB}
    await space.measure()
    assert space.total() == space.room().available < before, "others took room on the disks"


async def test_naming_something_new_asks_no_brick(tmp_path: Path, disks: Disks) -> None:
    """Room for metadata is looked at often, and has nothing to do with bricks, which may be on other nodes."""
    bricks, _ = make(tmp_path, 2)
    space = await keeper(bricks, disks)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(space.run)
        space.room()
        await space.measure()
        asked = len(disks.asked)
        for _ in range(20):
            space.check_metadata()
            await trio.sleep(0.01)
        assert len(disks.asked) <= asked + 2  # what was under way
        nursery.cancel_scope.cancel()


async def test_a_disk_that_hangs_stops_nobody(tmp_path: Path, disks: Disks) -> None:
    """Its last figures stay, it is not asked again until it answers, and the other is measured meanwhile."""
    bricks, _ = make(tmp_path, 2)
    space = await keeper(bricks, disks)
    gate = disks.gate[1] = threading.Event()
    disks.free[2] = GIB
    began = trio.current_time()
    for _ in range(3):
        await space.measure()
    assert trio.current_time() - began < 5
    assert {number: room.free for number, room in bricks.rooms().items()} == {1: 4 * GIB, 2: GIB}
    assert disks.asked.count(1) == 2  # before it hung, and once since
    gate.set()
    disks.free[1] = 2 * GIB
    with trio.fail_after(5):
        while bricks.rooms()[ONE].free != 2 * GIB:
            await bricks.measure()


async def test_a_disk_that_hangs_does_not_stop_the_loop(tmp_path: Path, disks: Disks) -> None:
    """While every call to it hangs, the set and the figures are asked, and answer at once; the brick is faulted."""
    bricks, made = make(tmp_path, 2)
    space = await keeper(bricks, disks)
    gate = disks.gate[1] = threading.Event()
    longest = 0.0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(made[1], "probe", lambda: gate.wait(20))
        patch.setattr(module, "_ANSWER_S_MAX", 0.2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bricks.run)
            nursery.start_soon(space.run)
            while bricks.condition(ONE).condition is not Condition.FAULTED:
                began = trio.current_time()
                space.forget()
                assert space.room().metadata_free == METADATA.free
                await trio.sleep(0.01)
                longest = max(longest, trio.current_time() - began)
            nursery.cancel_scope.cancel()
        gate.set()
    assert longest < 1
    assert disks.asked_by_the_loop == []


async def test_what_was_stored_since_is_counted(tmp_path: Path, disks: Disks) -> None:
    """Between two measurements nothing is promised twice; a measurement that began before counts it still."""
    bricks, _ = make(tmp_path, 2)
    space = await keeper(bricks, disks)
    available = space.room().available
    with space.room_for(available - MIB), pytest.raises(NoSpace), space.room_for(2 * MIB):
        raise AssertionError
    with pytest.raises(NoSpace), space.room_for(2 * MIB):
        raise AssertionError
    disks.free[1] = disks.free[2] = 4 * GIB - 16 * MIB
    await space.measure()
    with space.room_for(2 * MIB):
        pass


@pytest.mark.parametrize("asks", ["room", "forget", "nobody"])
async def test_figures_become_younger(tmp_path: Path, disks: Disks, monkeypatch: pytest.MonkeyPatch, asks: str) -> None:
    """Soon when somebody asks or something was freed, and now and then by themselves."""
    monkeypatch.setattr("dwd.files.space._PERIOD_S", 0.01 if asks == "nobody" else 1000)
    bricks, _ = make(tmp_path, 2)
    space = await keeper(bricks, disks)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(space.run)
        await trio.testing.wait_all_tasks_blocked()
        disks.free[1] = disks.free[2] = GIB
        before = space.room().available
        with trio.fail_after(5):
            while space._available == before:
                if asks == "room":
                    space.room()
                elif asks == "forget":
                    space.forget()
                await trio.sleep(0.01)
        nursery.cancel_scope.cancel()
    assert space.room().available < before


@pytest.mark.parametrize(("free", "is_asked"), [(4, True), (40, False)])
async def test_figures_are_younger_where_room_is_short(
    free: int, is_asked: bool, tmp_path: Path, disks: Disks, mock_clock: trio.testing.MockClock
) -> None:
    """Half a second after the last question bricks are measured again, unless there is plenty."""
    bricks, _ = make(tmp_path, 2)
    disks.free = {1: free * GIB, 2: free * GIB}
    space = await keeper(bricks, disks)
    space._asked = trio.Event()
    mock_clock.jump(0.5)
    space.room()
    assert space._asked.is_set() == is_asked
    mock_clock.jump(0.6)
    space.room()
    assert space._asked.is_set()


@pytest.mark.parametrize(("bricks_free", "metadata_free", "is_roomy"), [(4, 4, True), (1, 4, False), (4, 1, False)])
async def test_room_is_won_back_later_only_where_there_is_much(
    bricks_free: int, metadata_free: int, is_roomy: bool, tmp_path: Path, disks: Disks
) -> None:
    """On the bricks, and for the metadata."""
    bricks, _ = make(tmp_path, 2)
    disks.free = {1: bricks_free * GIB, 2: bricks_free * GIB}
    await bricks.measure()
    metadata = BrickSpace(8 * GIB, metadata_free * GIB, 7)
    space = SpaceTracker(bricks, Protection(1, 1), cast("State", Files()), lambda: metadata, lambda: 0)
    assert space.is_roomy == is_roomy


async def test_a_brick_that_comes_back_counts_at_once(tmp_path: Path, disks: Disks) -> None:
    """Of the others one is full, so there was no room for two copies; and nobody has measured since."""
    disks.free.update({1: 0, 3: 4 * GIB})
    bricks, _ = make(tmp_path, 3)
    (tmp_path / "2").rename(tmp_path / "aside")
    assert not await bricks.inspect(TWO)
    space = await keeper(bricks, disks)
    assert space.room().available == 0
    (tmp_path / "aside").rename(tmp_path / "2")
    assert await bricks.inspect(TWO)
    assert space.room().available > GIB
