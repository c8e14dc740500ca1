"""Free space accounting, which must never block on a hung disk."""

import threading
from contextlib import nullcontext
from pathlib import Path
from typing import cast
from unittest.mock import AsyncMock, Mock

import attrs
import pytest
import trio
import trio.testing

from dwd.model.errors import NoSpace
from dwd.model.ids import BrickId
from dwd.model.protection import Protection
from dwd.model.units import GIB, MIB
from dwd.ports import BrickSpace
from dwd.raft.quorum import Voters
from dwd.statemachine.schema.records import TrashUsageRecord
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore
from dwd.storage.bricks import bricks as module
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.conditions import Condition
from dwd.storage.bricks.io.directory import BrickDirectory
from dwd.storage.files.space import SpaceTracker
from dwd.storage.maintenance.quorum_space import QuorumSpace
from tests.harness.virtual_time import Gate
from tests.unit.fixtures.brick_set import make
from tests.unit.fixtures.lone_hooks import SPACE_HOOKS

ONE, TWO = BrickId(1), BrickId(2)
METADATA = BrickSpace(GIB, GIB // 2, 7)


@attrs.define(eq=False)
class FakeDisks:
    """Stub for BrickDirectory.space() that records its calls."""

    free: dict[int, int]
    gate: dict[int, threading.Event] = attrs.Factory(dict)  # space() blocks until the brick's event is set
    asked: list[int] = attrs.Factory(list)
    queried_on_loop: list[int] = attrs.Factory(list)

    def space(self, brick: BrickDirectory) -> BrickSpace:
        """Report each brick as being on its own device."""
        self.asked.append(brick.id)
        if threading.current_thread() is threading.main_thread():
            self.queried_on_loop.append(brick.id)
        if brick.id in self.gate:
            self.gate[brick.id].wait(20)
        return BrickSpace(8 * GIB, self.free[brick.id], 100 + brick.id)


@pytest.fixture
def disks(monkeypatch: pytest.MonkeyPatch) -> FakeDisks:
    """Two disks with 4 GiB free each."""
    made = FakeDisks({1: 4 * GIB, 2: 4 * GIB})
    monkeypatch.setattr(BrickDirectory, "space", lambda brick: made.space(brick))  # noqa: PLW0108 - a method, which gets its brick
    monkeypatch.setattr(module, "_MEASURE_S_MAX", 0.05)
    return made


@attrs.define
class FakeState:
    """The part of State that SpaceTracker uses."""

    used: int = 0
    has_garbage: bool = False
    known_grants: dict[bytes, int] = attrs.Factory(dict)
    trash_usage = TrashUsageRecord()
    store = MemoryStore()  # no segment is shared

    @property
    def volume(self) -> "FakeState":
        """Stand in for the volume counters."""
        return self


async def make_tracker(bricks: Bricks, disks: FakeDisks, files: FakeState | None = None) -> SpaceTracker:
    """Return a tracker for a two-way mirror, after clearing the recorded disk queries."""
    disks.asked.clear()
    disks.queried_on_loop.clear()
    await bricks.measure()
    return SpaceTracker(
        bricks, Protection(1, 1), cast("State", files or FakeState()), lambda: METADATA, lambda: 0, **SPACE_HOOKS
    )


async def test_disks_are_never_queried_on_the_event_loop(tmp_path: Path, disks: FakeDisks, virtual_clock) -> None:
    """Covers attach, inspection, loss and return of a brick, measurement and every query."""
    bricks, made = make(tmp_path, 2)
    space = await make_tracker(bricks, disks)
    records = bricks.records()
    bricks.detach(TWO)
    bricks.attach(made[2], records[TWO], lambda: made[2])
    (tmp_path / "1").rename(tmp_path / "away")
    assert not await bricks.inspect(ONE)
    (tmp_path / "away").rename(tmp_path / "1")
    assert await bricks.inspect(ONE)
    await space.measure()
    assert (space.space().available > 0, sorted(bricks.spaces())) == (True, [1, 2])
    with space.reserve(MIB):
        pass
    assert disks.asked
    assert disks.queried_on_loop == []


async def test_stalled_bricks_do_not_count_as_full(tmp_path: Path, disks: FakeDisks, virtual_clock) -> None:
    """On an overloaded machine all bricks may stall briefly. That must not be reported as a full volume."""
    bricks, _ = make(tmp_path, 2)
    space = await make_tracker(bricks, disks)
    before = space.space().available
    for number in (ONE, TWO):
        bricks.write_is_late(number, "a write")
    await space.measure()
    assert space.space().available == before > 0
    for number in (ONE, TWO):
        bricks.write_ended(number, "a write")
    disks.free = {1: 0, 2: 0}
    await space.measure()
    assert space.space().available == 0


async def test_total_size_does_not_shrink_while_garbage_is_collected(
    tmp_path: Path, disks: FakeDisks, virtual_clock
) -> None:
    """Deleted data belongs to no file and is not free yet. It counts until the freed space has been measured."""
    bricks, _ = make(tmp_path, 2)
    files = FakeState(used=GIB)
    space = await make_tracker(bricks, disks, files)
    await space.measure()
    before, available = space.total(), space.space().available
    assert before == GIB + available
    files.used, files.has_garbage = 0, True
    await space.measure()
    assert (space.total(), space.space().available) == (before, available)
    files.has_garbage = False
    assert space.total() == before, "the shards are removed, but the bricks were not measured again"
    disks.free = {1: 5 * GIB, 2: 5 * GIB}
    await space.measure()
    assert space.total() == space.space().available == before
    disks.free = {1: 3 * GIB, 2: 3 * GIB}
    await space.measure()
    assert space.total() == space.space().available < before, "other programs used space on the disks"


async def test_the_metadata_space_check_queries_no_brick(tmp_path: Path, disks: FakeDisks, virtual_clock) -> None:
    """The check is frequent and does not depend on the bricks, which may be on other nodes."""
    bricks, _ = make(tmp_path, 2)
    space = await make_tracker(bricks, disks)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(space.run)
        space.space()
        await space.measure()
        queries = len(disks.asked)
        for _ in range(20):
            space.check_metadata()
            await trio.sleep(0.01)
        assert len(disks.asked) <= queries + 2  # a measurement may have been in progress
        nursery.cancel_scope.cancel()


async def test_a_hung_disk_does_not_block_measurement_of_other_disks(
    tmp_path: Path, disks: FakeDisks, virtual_clock
) -> None:
    """The hung disk keeps its last values and is not queried again until it responds."""
    bricks, _ = make(tmp_path, 2)
    space = await make_tracker(bricks, disks)
    gate = disks.gate[1] = Gate()
    disks.free[2] = GIB
    began = trio.current_time()
    for _ in range(3):
        await space.measure()
    assert trio.current_time() - began < 5
    assert {number: space.free for number, space in bricks.spaces().items()} == {1: 4 * GIB, 2: GIB}
    assert disks.asked.count(1) == 2  # once before it hung, and once after
    gate.set()
    disks.free[1] = 2 * GIB
    with trio.fail_after(5):
        while bricks.spaces()[ONE].free != 2 * GIB:
            await bricks.measure()


async def test_a_hung_disk_does_not_block_the_event_loop(tmp_path: Path, disks: FakeDisks, virtual_clock) -> None:
    """While every call to the disk hangs, brick and space queries return at once. The brick is marked faulted."""
    bricks, made = make(tmp_path, 2)
    space = await make_tracker(bricks, disks)
    gate = disks.gate[1] = Gate()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(made[1], "probe", lambda: gate.wait(20))
        patch.setattr(module, "_PROBE_TIMEOUT_S", 0.2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bricks.run)
            nursery.start_soon(space.run)
            while bricks.condition(ONE).condition is not Condition.FAULTED:
                space.forget()
                assert space.space().metadata_free == METADATA.free
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
        gate.set()
    assert disks.queried_on_loop == []


async def test_data_stored_since_the_last_measurement_is_counted(
    tmp_path: Path, disks: FakeDisks, virtual_clock
) -> None:
    """Space is never reserved twice between measurements, even if a measurement started before the write."""
    bricks, _ = make(tmp_path, 2)
    space = await make_tracker(bricks, disks)
    available = space.space().available
    with space.reserve(available - MIB), pytest.raises(NoSpace), space.reserve(2 * MIB):
        raise AssertionError
    with pytest.raises(NoSpace), space.reserve(2 * MIB):
        raise AssertionError
    disks.free[1] = disks.free[2] = 4 * GIB - 16 * MIB
    await space.measure()
    with space.reserve(2 * MIB):
        pass


@pytest.mark.parametrize("trigger", ["room", "forget", "nobody"])
async def test_free_space_is_refreshed_on_demand_and_periodically(
    tmp_path: Path, disks: FakeDisks, monkeypatch: pytest.MonkeyPatch, trigger: str, virtual_clock
) -> None:
    """A query or freed space triggers a prompt refresh. Otherwise the periodic refresh applies."""
    monkeypatch.setattr("dwd.storage.files.space._PERIOD_S", 0.01 if trigger == "nobody" else 1000)
    bricks, _ = make(tmp_path, 2)
    space = await make_tracker(bricks, disks)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(space.run)
        await trio.testing.wait_all_tasks_blocked()
        disks.free[1] = disks.free[2] = GIB
        before = space.space().available
        with trio.fail_after(5):
            while space.cached_space().available == before:
                if trigger == "room":
                    space.space()
                elif trigger == "forget":
                    space.forget()
                await trio.sleep(0.01)
        nursery.cancel_scope.cancel()
    assert space.space().available < before


@pytest.mark.parametrize(("free", "is_asked"), [(4, True), (40, False)])
async def test_free_space_is_refreshed_more_often_when_it_is_low(
    free: int, is_asked: bool, tmp_path: Path, disks: FakeDisks, mock_clock: trio.testing.MockClock
) -> None:
    """A query half a second after the last one triggers a measurement, unless space is ample."""
    bricks, _ = make(tmp_path, 2)
    disks.free = {1: free * GIB, 2: free * GIB}
    space = await make_tracker(bricks, disks)
    space._measurement_requested = trio.Event()
    mock_clock.jump(0.5)
    space.space()
    assert space._measurement_requested.is_set() == is_asked
    mock_clock.jump(0.6)
    space.space()
    assert space._measurement_requested.is_set()


@pytest.mark.parametrize(
    ("bricks_free", "metadata_free", "has_ample_space"), [(4, 4, True), (1, 4, False), (4, 1, False)]
)
async def test_ample_space_requires_both_brick_and_metadata_space(
    bricks_free: int, metadata_free: int, has_ample_space: bool, tmp_path: Path, disks: FakeDisks, virtual_clock
) -> None:
    """Reclaiming space may be deferred only when both are ample."""
    bricks, _ = make(tmp_path, 2)
    disks.free = {1: bricks_free * GIB, 2: bricks_free * GIB}
    await bricks.measure()
    metadata = BrickSpace(8 * GIB, metadata_free * GIB, 7)
    space = SpaceTracker(
        bricks, Protection(1, 1), cast("State", FakeState()), lambda: metadata, lambda: 0, **SPACE_HOOKS
    )
    assert space.has_ample_space == has_ample_space


async def test_a_returning_brick_counts_toward_free_space_at_once(
    tmp_path: Path, disks: FakeDisks, virtual_clock
) -> None:
    """One of the other two is full, so two copies did not fit before. No new measurement is needed."""
    disks.free.update({1: 0, 3: 4 * GIB})
    bricks, _ = make(tmp_path, 3)
    (tmp_path / "2").rename(tmp_path / "aside")
    assert not await bricks.inspect(TWO)
    space = await make_tracker(bricks, disks)
    assert space.space().available == 0
    (tmp_path / "aside").rename(tmp_path / "2")
    assert await bricks.inspect(TWO)
    assert space.space().available > GIB


async def test_a_measurement_that_times_out_does_not_forget_recent_writes(tmp_path, disks, virtual_clock):
    space = await make_tracker(make(tmp_path, 2)[0], disks)
    await space.measure()
    before = space.space().available
    with space.reserve(GIB):
        disks.gate = dict.fromkeys(disks.free, gate := Gate())
    try:
        await space.measure()
    finally:
        gate.set()
    assert space.space().available == before - GIB


async def test_a_small_grant_stays_usable_when_another_mount_fills_the_volume(tmp_path, disks, virtual_clock):
    space = await make_tracker(make(tmp_path, 2)[0], disks, FakeState(known_grants={b"idle": MIB}))
    with space.reserve(length := space.available_to(b"filler"), b"filler"):
        disks.free = {brick: free - length for brick, free in disks.free.items()}
    await space.measure()
    assert space.available_to(b"idle") >= MIB


@pytest.mark.parametrize(
    ("others", "version", "is_refused"),
    [([GIB, GIB], 7, False), ([GIB, 0], 7, True), ([GIB], 7, True), ([], 7, True), ([GIB, GIB], 6, True)],
)
async def test_a_full_node_accepts_changes_while_a_quorum_has_space(
    tmp_path, disks, others, version, is_refused, virtual_clock
):
    bricks, _ = make(tmp_path, 2)
    space = SpaceTracker(bricks, Protection(1, 1), FakeState(), lambda: BrickSpace(GIB, 0, 7), lambda: 0, **SPACE_HOOKS)
    consensus = Mock(node_id=0, members=Mock(quorum=Voters(frozenset(range(len(others) + 1)))))
    quorum = QuorumSpace(consensus, Mock(version=version), space, AsyncMock(side_effect=others))
    space.may_rely_on_peers = quorum.is_expected
    await quorum.refresh()
    with pytest.raises(NoSpace) if is_refused else nullcontext():
        space.check_metadata()
