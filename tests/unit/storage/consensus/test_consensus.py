"""Consensus on a real log and a real store."""

import threading
from functools import partial

import pytest
import trio
import trio.testing

from dwd.model.errors import NoSpace, WalFault
from dwd.statemachine.schema.commands import Command, OpenEpoch
from dwd.statemachine.schema.outcomes import Done, Outcome
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.metastore.sqlite_store import SqliteStore
from dwd.storage.metastore.wal_file import FileWal
from tests.harness.time_limits import time_limit
from tests.unit.fixtures.storage_node import until


def _submit(consensus: Consensus, *commands: Command) -> list[Outcome]:
    outcomes: list[Outcome] = []
    for command in commands:
        consensus.submit(command, outcomes.append)
    consensus.pump()
    return outcomes


def test_outcomes_come_in_order(consensus: Consensus) -> None:
    """A batch is one record, and each command gets its own outcome."""
    records = consensus.statistics().records
    assert _submit(consensus, *(Command(i, OpenEpoch()) for i in range(2, 5))) == [Done(value=i) for i in (1, 2, 3)]
    assert consensus.statistics().records == records + 1


def test_a_deferred_callback_runs_once_after_the_batch(consensus: Consensus) -> None:
    """Replies produced during a batch are sent together after its last outcome; otherwise they are sent at once."""
    events: list[str] = []

    def send_replies() -> None:
        events.append("left")

    def done(_: Outcome) -> None:
        events.append("answered")
        consensus.reply_batch.afterwards(send_replies)

    for time in range(2, 5):
        consensus.submit(Command(time, OpenEpoch()), done)
    consensus.pump()
    assert events == ["answered"] * 3 + ["left"]
    consensus.reply_batch.afterwards(send_replies)
    assert events[3:] == ["left"] * 2


async def test_a_barrier_returns_after_a_sync_by_another_caller(consensus: Consensus, wal: FileWal) -> None:
    """A store flush or a new log file also syncs, so waiters must wake although nothing is left to sync."""
    _submit(consensus, Command(2, OpenEpoch()))
    with trio.fail_after(time_limit(5)):
        async with trio.open_nursery() as nursery:
            returned = trio.Event()

            async def wait() -> None:
                await consensus.barrier()
                returned.set()

            nursery.start_soon(wait)
            await trio.testing.wait_all_tasks_blocked()
            wal.sync()
            nursery.start_soon(consensus.run)
            await returned.wait()
            nursery.cancel_scope.cancel()
    assert consensus.is_durable


async def test_a_flush_makes_the_store_and_the_log_durable(
    consensus: Consensus, wal: FileWal, store: SqliteStore
) -> None:
    """Flushed rows are no longer kept in memory, and a restart needs to replay only later entries."""
    for i in range(2, 50):
        _submit(consensus, Command(i, OpenEpoch()))
    await consensus.flush()
    statistics = consensus.statistics()
    assert statistics.durable == statistics.last == store.durable_index
    assert statistics.pending_rows == 0
    assert statistics.synced_records == statistics.records


async def test_clients_wait_while_the_store_is_behind(consensus: Consensus, store: SqliteStore) -> None:
    """With too much pending, catch_up() returns only after a flush."""
    store.put(b"large", bytes(65 << 20))
    _submit(consensus, Command(2, OpenEpoch()))
    assert consensus.is_behind
    with trio.fail_after(time_limit(10)):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(consensus.run)
            await consensus.catch_up()
            assert not consensus.is_behind
            nursery.cancel_scope.cancel()


async def test_a_full_disk_before_the_background_tasks_run_is_fatal(
    consensus: Consensus, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process exits however the caller handles the error; until then, no task may see a half-done batch."""

    def full(*_: object) -> None:
        raise NoSpace("no room for the log")

    monkeypatch.setattr(FileWal, "append", full)
    with pytest.raises(NoSpace):
        _submit(consensus, Command(2, OpenEpoch()))
    assert _submit(consensus, Command(3, OpenEpoch())) == []
    with trio.fail_after(time_limit(10)), pytest.RaisesGroup(NoSpace, flatten_subgroups=True):
        await consensus.run()


async def test_changes_wait_in_order_while_the_log_disk_is_full(
    consensus: Consensus, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise NoSpace("no space left for the log")

    monkeypatch.setattr("dwd.system.runtime.disk_full._RETRY_S", 0.01)
    nursery.start_soon(consensus.run)
    await trio.testing.wait_all_tasks_blocked()
    with monkeypatch.context() as patch:
        patch.setattr(FileWal, "append", full)
        first, second = (_submit(consensus, Command(time, OpenEpoch())) for time in (2, 3))
        await trio.testing.wait_all_tasks_blocked()
        await trio.sleep(0.03)  # for some retries
        assert (first, second, consensus.is_stalled) == ([], [], True)
    await until(lambda: bool(second))
    assert (first, second, consensus.disk_problem) == ([Done(value=1)], [Done(value=2)], "")


async def test_a_flush_that_hits_a_full_disk_is_retried(
    consensus: Consensus, store: SqliteStore, nursery: trio.Nursery
) -> None:
    store._file._writer.execute("PRAGMA max_page_count = 8")
    store.put(b"large", bytes(1 << 20))
    _submit(consensus, Command(2, OpenEpoch()))
    assert not await consensus.try_flush()
    assert "the disk is full" in consensus.disk_problem
    store._file._writer.execute("PRAGMA max_page_count = 1000")
    nursery.start_soon(consensus.run)
    await consensus.flush()
    assert (store.durable_index, consensus.disk_problem) == (store.applied_index, "")


async def test_durability_requests_in_one_batch_share_one_sync(
    consensus: Consensus, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a fast disk the sync completes before the batch ends."""
    monkeypatch.setattr("dwd.storage.consensus.durability._FAST_SYNC_S", 60.0)
    monkeypatch.setattr("dwd.storage.consensus.durability._BLOCK_S_MAX", 60.0)
    before, completed = consensus.statistics().syncs, list[int]()
    consensus.syncs.gather()
    for number in range(3):
        _submit(consensus, Command(2, OpenEpoch()))
        consensus.when_durable(partial(completed.append, number))
    assert not completed
    consensus.syncs.sync_gathered()
    assert (completed, consensus.statistics().syncs - before) == ([0, 1, 2], 1)


async def test_a_hung_sync_on_a_fast_disk_does_not_block_the_event_loop(
    consensus: Consensus, wal: FileWal, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No waiter is notified before the sync completes."""
    monkeypatch.setattr("dwd.storage.consensus.durability._FAST_SYNC_S", 60.0)
    release, sync, durable = threading.Event(), wal.sync, trio.Event()
    monkeypatch.setattr(wal, "sync", lambda: release.wait(30) and sync())
    consensus.syncs.gather()
    consensus.when_durable(durable.set)
    consensus.syncs.sync_gathered()
    assert not durable.is_set()
    release.set()
    with trio.fail_after(30):
        await durable.wait()
    assert consensus.is_durable


async def test_a_failed_awaited_sync_stops_the_node(
    consensus: Consensus, wal: FileWal, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No waiter is told that its change is durable."""

    def fail() -> None:
        raise WalFault("the disk says no")

    monkeypatch.setattr("dwd.storage.consensus.durability._FAST_SYNC_S", 60.0)
    monkeypatch.setattr("dwd.storage.consensus.durability._BLOCK_S_MAX", 60.0)
    durable = trio.Event()
    with monkeypatch.context() as failing:
        failing.setattr(wal, "sync", fail)
        consensus.syncs.gather()
        consensus.when_durable(durable.set)
        consensus.syncs.sync_gathered()
    with trio.fail_after(30), pytest.RaisesGroup(WalFault, flatten_subgroups=True):
        await consensus.run()
    assert not durable.is_set()


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_durable_change_is_synced_while_it_is_applied(
    consensus: Consensus, wal: FileWal, monkeypatch: pytest.MonkeyPatch, hangs: bool
) -> None:
    """It takes one sync. No waiter is notified early, and the event loop does not wait for a hung disk."""
    monkeypatch.setattr("dwd.storage.consensus.durability._FAST_SYNC_S", 60.0)
    monkeypatch.setattr("dwd.storage.consensus.durability._BLOCK_S_MAX", 0.002 if hangs else 60.0)
    sync_started, release, sync, durable = threading.Event(), threading.Event(), wal.sync, trio.Event()
    before = consensus.statistics().syncs

    def slow_sync() -> None:
        sync_started.set()
        release.wait(30)
        sync()

    def applied(_: Outcome) -> None:
        assert sync_started.wait(5)
        consensus.when_durable(durable.set)
        assert not durable.is_set()
        if not hangs:
            release.set()

    monkeypatch.setattr(wal, "sync", slow_sync)
    consensus.syncs.gather()
    consensus.submit(Command(2, OpenEpoch()), applied)
    consensus.syncs.sync_while_logging(consensus.pump)
    consensus.syncs.sync_gathered()
    assert durable.is_set() != hangs
    release.set()
    with trio.fail_after(30):
        await durable.wait()
    assert (consensus.is_durable, consensus.statistics().syncs - before) == (True, 1)


async def test_a_change_awaited_by_another_region_is_synced_while_it_is_applied(
    consensus: Consensus, wal: FileWal, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It takes one sync, also on a slow disk, which the event loop does not wait for.

    Later changes are not synced early.
    """
    monkeypatch.setattr("dwd.storage.consensus.durability._BLOCK_S_MAX", 60.0)
    sync_started, release, sync = threading.Event(), threading.Event(), wal.sync
    before, seen = consensus.statistics().syncs, list[bool]()

    def slow_sync() -> None:
        sync_started.set()
        release.wait(30)
        sync()

    monkeypatch.setattr(wal, "sync", slow_sync)
    consensus.syncs.hurry()
    consensus.submit(Command(2, OpenEpoch()), lambda _: seen.append(sync_started.wait(5)))
    consensus.pump()
    assert (seen, consensus.is_durable) == ([True], False)
    durable = trio.Event()
    consensus.when_durable(durable.set)
    release.set()
    with trio.fail_after(30):
        await durable.wait()
    assert consensus.statistics().syncs == before + 1
    sync_started.clear()
    _submit(consensus, Command(3, OpenEpoch()))
    assert not sync_started.wait(0.05)


async def test_a_failure_during_a_concurrent_sync_leaves_no_sync_in_flight(
    consensus: Consensus, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the process would wait for the sync and never exit."""

    def applied(_: Outcome) -> None:
        raise WalFault("no")

    monkeypatch.setattr("dwd.storage.consensus.durability._FAST_SYNC_S", 60.0)
    monkeypatch.setattr("dwd.storage.consensus.durability._BLOCK_S_MAX", 60.0)
    before = consensus.statistics().syncs
    consensus.submit(Command(2, OpenEpoch()), applied)
    with pytest.raises(WalFault):
        consensus.syncs.sync_while_logging(consensus.pump)
    assert consensus.statistics().syncs == before + 1


def test_a_disk_counts_as_slow_only_after_several_slow_syncs(
    consensus: Consensus, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One slow sync is not enough, however long it takes."""
    clock: list[float] = []
    monkeypatch.setattr("dwd.storage.consensus.durability.perf_counter", lambda: clock.pop(0))

    def is_quick_after(*seconds: float) -> bool:
        for duration_s in seconds:
            clock.extend((1.0, 1.0 + duration_s))
            consensus._durability.sync_here()
        return consensus._durability.is_quick

    assert is_quick_after(*[0.0002] * 20, 0.05)
    assert is_quick_after(*[0.001] * 20)
    assert not is_quick_after(*[0.005] * 4)
