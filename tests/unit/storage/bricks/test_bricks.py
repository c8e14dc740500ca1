import errno
import shutil
import threading
import time
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing
from trio.testing import MockClock

from dwd.model.errors import BrickFault, CorruptShard, NoSpace, ShardMissing
from dwd.model.ids import BrickId, NodeId
from dwd.model.topology import BrickAdminState
from dwd.placement.health import ERRORS_SUSPECTED, BrickHealthState
from dwd.storage.bricks import bricks as module
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.conditions import Condition
from dwd.storage.bricks.io.directory import create_brick, open_brick
from tests.unit.fixtures.brick_set import VOLUME, make, record, reopener, vanished
from tests.unit.fixtures.storage_node import until

ONE = BrickId(1)


def writable_ids(bricks: Bricks) -> list[int]:
    """Return the ids of the bricks that accept new shards."""
    return [candidate.brick for candidate in bricks.writable()]


async def test_a_deleted_brick_is_missing_even_with_open_files(tmp_path: Path) -> None:
    """The next probe removes it from every set, records the evidence and closes its files."""
    bricks, made = make(tmp_path, 3)
    changed = bricks.changed
    shutil.rmtree(tmp_path / "1")
    assert not await bricks.inspect(ONE)
    assert bricks.find(ONE) is None
    assert sorted(bricks.online()) == [2, 3]
    assert writable_ids(bricks) == [2, 3]
    state = bricks.condition(ONE)
    assert state.condition is Condition.MISSING
    assert "the directory or its shards are missing" in state.evidence
    assert changed.is_set()
    assert made[1].statistics().open == 0


async def test_a_brick_that_returns_is_reattached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The prober reattaches it and counts another appearance."""
    monkeypatch.setattr(module, "_PERIOD_S", 0.01)
    bricks, _ = make(tmp_path, 2)
    (tmp_path / "1").rename(tmp_path / "away")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bricks.run)
        while bricks.find(ONE) is not None:
            await bricks.changed.wait()
        (tmp_path / "away").rename(tmp_path / "1")
        while bricks.find(ONE) is None:
            await bricks.changed.wait()
        nursery.cancel_scope.cancel()
    assert bricks.appearances(ONE) == 3
    assert writable_ids(bricks) == [1, 2]


async def test_remote_bricks_are_probed_less_often(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, virtual_clock
) -> None:
    """Each probe costs both nodes some work. An error triggers a probe of every brick, local or remote."""
    monkeypatch.setattr(module, "_PERIOD_S", 0.01)
    monkeypatch.setattr(module, "_PERIOD_S_MIN", 0.001)
    bricks, made = make(tmp_path, 2)
    bricks.update(record(2, made[2].uuid, node=NodeId(7)))
    probe_counts = {1: 0, 2: 0}

    def probe(number: int) -> None:
        probe_counts[number] += 1

    for number, brick in made.items():
        monkeypatch.setattr(brick, "probe", partial(probe, number))
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bricks.run)
            for _ in iter(lambda: probe_counts[1] >= 10, True):
                await trio.sleep(0.01)
            assert probe_counts[2] == 1
            bricks.report(ONE, None, BrickFault("I/O error"))
            for _ in iter(lambda: probe_counts[2] >= 2, True):
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()


async def test_a_replaced_brick_counts_as_a_new_appearance(tmp_path: Path) -> None:
    """Even if the old one was attached only briefly, the new one must be reconciled with the records too."""
    bricks, made = make(tmp_path, 1)
    before, record = bricks.appearances(ONE), bricks.records()[ONE]
    bricks.detach(ONE)
    bricks.attach(open_brick(tmp_path / "1", VOLUME, ONE), record, lambda: made[1])
    assert bricks.appearances(ONE) > before
    bricks.close()


async def test_another_brick_at_the_same_path_is_foreign(tmp_path: Path) -> None:
    """A directory with the same id but another uuid is rejected, both by a probe and on reopening."""
    bricks, _ = make(tmp_path, 1)
    shutil.rmtree(tmp_path / "1")
    create_brick(tmp_path / "1", VOLUME, ONE).close()
    for _ in range(2):
        assert not await bricks.inspect(ONE)
        assert bricks.condition(ONE).condition is Condition.FOREIGN


async def test_a_brick_whose_shards_directory_was_deleted_reappears_empty(tmp_path: Path) -> None:
    """It kept its superblock, and counts as a new appearance so that its contents are reconciled."""
    bricks, _ = make(tmp_path, 1)
    shutil.rmtree(tmp_path / "1" / "shards")
    assert not await bricks.inspect(ONE)
    assert await bricks.inspect(ONE)
    assert bricks.appearances(ONE) == 2


async def test_an_older_copy_of_a_brick_counts_as_a_new_appearance(tmp_path: Path) -> None:
    """Its superblock is valid but its contents are not, so it must be reconciled with the records."""
    bricks, _ = make(tmp_path, 1)
    before = bricks.appearances(ONE)
    shutil.copytree(tmp_path / "1", tmp_path / "copy")
    shutil.rmtree(tmp_path / "1")
    (tmp_path / "copy").rename(tmp_path / "1")
    assert not await bricks.inspect(ONE)
    assert await bricks.inspect(ONE)
    assert bricks.appearances(ONE) > before


async def test_a_missing_shard_subdirectory_counts_as_a_new_appearance(tmp_path: Path) -> None:
    """The subdirectory is recreated, and its shards are then found to be missing."""
    bricks, _ = make(tmp_path, 1)
    before = bricks.appearances(ONE)
    shutil.rmtree(tmp_path / "1" / "shards" / "7f")
    assert not await bricks.inspect(ONE)
    assert await bricks.inspect(ONE)
    assert bricks.appearances(ONE) > before


async def test_a_probe_passes_with_one_intact_superblock(tmp_path: Path) -> None:
    bricks, _ = make(tmp_path, 1)
    (tmp_path / "1" / "superblock").write_bytes(b"rot")
    assert await bricks.inspect(ONE)


async def test_a_brick_whose_probe_hangs_is_faulted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mock_clock: MockClock
) -> None:
    """A hung probe blocks one thread, not the prober. Probing resumes when it returns."""
    bricks, made = make(tmp_path, 1)
    entered, gate = threading.Event(), threading.Event()

    def hang() -> None:
        entered.set()
        gate.wait()

    async def pass_time() -> None:
        await trio.to_thread.run_sync(entered.wait, abandon_on_cancel=True)  # otherwise no thread would be hanging yet
        while True:
            mock_clock.jump(0.1)
            await trio.lowlevel.checkpoint()

    monkeypatch.setattr(made[1], "probe", hang)
    mock_clock.jump(1)
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pass_time)
            assert not await bricks.inspect(ONE)
            assert bricks.condition(ONE).condition is Condition.FAULTED
            assert not await bricks.inspect(ONE)
            nursery.cancel_scope.cancel()
    finally:
        gate.set()
    while not await bricks.inspect(ONE):
        mock_clock.jump(0.001)  # a probe is repeated only at a later time
        await trio.lowlevel.checkpoint()
    assert bricks.condition(ONE).condition is Condition.ONLINE


async def test_an_expected_brick_is_attached_when_it_appears(tmp_path: Path) -> None:
    """A brick that is absent at startup is still registered, even if its uuid is not known yet."""
    made = create_brick(tmp_path / "1", VOLUME, ONE)
    bricks = Bricks()
    bricks.expect(record(1, made.uuid), reopener(tmp_path / "1", 1), "not mounted")
    bricks.expect(record(2, b""), vanished, "not asked yet", seen=False)
    assert bricks.condition(ONE).evidence == "not mounted"
    assert (bricks.condition(ONE).is_seen, bricks.condition(BrickId(2)).is_seen) == (True, False)
    assert await bricks.inspect(ONE)
    assert not await bricks.inspect(BrickId(2))
    assert bricks.condition(BrickId(2)).evidence == "nothing is there"
    assert bricks.condition(BrickId(2)).is_seen


@pytest.mark.parametrize(
    ("admin_state", "readable", "is_writable"),
    [
        (BrickAdminState.ACTIVE, True, True),
        (BrickAdminState.DRAINING, True, False),
        (BrickAdminState.EJECTED, True, False),
        (BrickAdminState.REMOVED, False, False),
    ],
)
async def test_the_admin_state_decides_whether_a_brick_is_read_and_written(
    tmp_path: Path, admin_state: BrickAdminState, readable: bool, is_writable: bool
) -> None:
    """Draining and ejected bricks are read-only, and removed ones are unused. Ejected bricks are read last."""
    bricks, made = make(tmp_path, 1)
    bricks.update(record(1, made[1].uuid, admin_state=admin_state))
    assert (bricks.find(ONE) is not None, bool(bricks.writable())) == (readable, is_writable)
    assert bricks.is_suspect(ONE) is (admin_state is BrickAdminState.EJECTED)


async def test_repeated_io_errors_make_a_brick_suspected(tmp_path: Path) -> None:
    """Only disk errors count; a missing file, a corrupt shard or a full disk does not."""
    bricks, _ = make(tmp_path, 3)
    for number, failure in ((1, CorruptShard("x")), (1, ShardMissing("x")), (2, BrickFault("I/O error"))):
        for _ in range(ERRORS_SUSPECTED):
            bricks.report(BrickId(number), 0.001, failure)
    harmless = BrickFault("exists")
    harmless.__cause__ = OSError(errno.EEXIST, "exists")
    for _ in range(ERRORS_SUSPECTED):
        bricks.report(BrickId(3), 0.001, harmless)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bricks.run)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert [bricks.condition(BrickId(n)).condition for n in (1, 2, 3)] == ["online", "suspected", "online"]
    assert "I/O error" in bricks.condition(BrickId(2)).evidence
    assert bricks.find(BrickId(2)) is not None
    assert writable_ids(bricks) == [1, 3]
    verdict = bricks.verdict(BrickId(2))
    assert verdict is not None
    assert verdict.verdict is BrickHealthState.SUSPECTED


async def test_a_full_device_is_not_writable_until_it_is_measured_again(tmp_path: Path) -> None:
    """One brick's ENOSPC applies to all bricks on its device, even within the reserve."""
    bricks, _ = make(tmp_path, 2)
    await bricks.measure()
    bricks.report(ONE, 0.1, NoSpace("full"))
    assert not bricks.writable(within_reserve=True)
    await bricks.measure()
    assert writable_ids(bricks) == [1, 2]


async def test_the_reserve_is_available_only_for_healing(tmp_path: Path) -> None:
    """New segments cannot use reserved space; a caller must request it explicitly."""
    bricks, made = make(tmp_path, 1)
    space = made[1].space()
    bricks.withhold(space.device, space.free - (64 << 20))
    await bricks.measure()
    assert not bricks.writable()
    assert bricks.writable(within_reserve=True)
    assert bricks.full() == [1]


async def test_a_brick_with_a_late_write_gets_no_new_shards(tmp_path: Path) -> None:
    """It is avoided while an abandoned write may still be running on it."""
    bricks, _ = make(tmp_path, 2)
    bricks.write_is_late(ONE, "a write")
    assert bricks.is_late(ONE)
    assert writable_ids(bricks) == [2]
    bricks.write_ended(ONE, "a write")
    assert writable_ids(bricks) == [1, 2]


async def test_detached_brick_is_forgotten(tmp_path: Path) -> None:
    """Its state is dropped, and later reports about it are ignored."""
    bricks, _ = make(tmp_path, 1)
    bricks.detach(ONE)
    bricks.report(ONE, 0.1, BrickFault("late"))
    assert (dict(bricks.online()), bricks.condition(ONE).condition) == ({}, Condition.MISSING)
    assert not await bricks.inspect(ONE)


async def test_inspect_returns_a_fresh_result_despite_concurrent_probes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One probe has finished but is not yet processed when two more start.

    The first of those used to be lost, so `dwd brick replace` reported a just-deleted brick as working.
    """
    bricks, made = make(tmp_path, 2)
    probes = [threading.Event(), threading.Event()]
    gates, probe = iter([*probes]), made[ONE].probe

    def slow_probe() -> None:
        gate = next(gates, None)
        gone = gate is not probes[0]
        if gate is not None:
            gate.wait(10)
        if gone:
            probe()

    monkeypatch.setattr(made[ONE], "probe", slow_probe)
    slot = bricks._entries[ONE]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bricks._run_probe, slot)
        await trio.testing.wait_all_tasks_blocked()
        shutil.rmtree(tmp_path / "1")
        probes[0].set()
        while slot.hangs:
            time.sleep(0.001)  # noqa: ASYNC251  no task may run before the next line
        nursery.start_soon(bricks._run_probe, slot)
        await trio.sleep(0.05)
        nursery.start_soon(trio.to_thread.run_sync, partial(_set_later, probes[1]))
        assert not await bricks.inspect(ONE)


def _set_later(event: threading.Event) -> None:
    time.sleep(0.1)
    event.set()


async def test_a_suspected_brick_is_probed_every_second_even_when_idle(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, virtual_clock
) -> None:
    """Only a number of successful probes clears it, so with fewer it would be ejected for being idle."""
    bricks, made = make(tmp_path, 3)
    monkeypatch.setattr(module, "_PERIOD_S", 0.01)
    monkeypatch.setattr("dwd.storage.bricks.bricks.ProbeIntervals.is_due", lambda *_, **__: False)
    probed: list[int] = []
    for number, brick in made.items():
        monkeypatch.setattr(brick, "probe", partial(probed.append, number))
    for _ in range(ERRORS_SUSPECTED):
        bricks.report(ONE, 0.001, BrickFault("I/O error"))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bricks.run)
        with trio.fail_after(10):
            await until(lambda: probed.count(1) >= 5)
        nursery.cancel_scope.cancel()
    assert probed.count(2) <= 1  # the errors triggered one probe of every brick
