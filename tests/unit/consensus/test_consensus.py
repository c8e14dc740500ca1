"""Consensus on a real log and a real store."""

import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing

from dwd.consensus.consensus import Consensus
from dwd.metastore.sqlite_store import SqliteStore
from dwd.metastore.wal_file import FileWal, open_wal
from dwd.model.errors import NoSpace, WalFault
from dwd.model.ids import LogIndex, NodeId, VolumeId
from dwd.raft.node import Group, RaftNode
from dwd.raft.quorum import Voters
from dwd.raft.record import Recovery
from dwd.statemachine.schema.commands import Command, MakeVolume, OpenEpoch
from dwd.statemachine.schema.outcomes import Done, Outcome
from dwd.statemachine.schema.state import State

VOLUME = VolumeId(b"v" * 16)
NODE = NodeId(1)


@pytest.fixture
def wal(tmp_path: Path) -> Iterator[FileWal]:
    """An empty log."""
    log, _ = open_wal(tmp_path / "wal", VOLUME)
    yield log
    log.close()


@pytest.fixture
def store(tmp_path: Path) -> Iterator[SqliteStore]:
    """An empty state store."""
    SqliteStore.create(tmp_path / "db", VOLUME)
    opened = SqliteStore.open(tmp_path / "db", VOLUME)
    yield opened
    opened.close()


@pytest.fixture
def consensus(wal: FileWal, store: SqliteStore) -> Consensus:
    """A group of one that leads, with a volume."""
    recovery = Recovery(drop_to=LogIndex(0))
    raft = RaftNode(Group(NODE, Voters(frozenset({NODE}))), recovery, LogIndex(0), lambda _: 0)
    made = Consensus(raft, recovery.positions, wal, store, State(store))
    made.start()
    _submit(made, Command(1, MakeVolume(1, 0, 0, 0o755)))
    return made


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


def test_what_waits_for_a_batch_is_called_once_behind_it(consensus: Consensus) -> None:
    """Answers that gather while a batch is applied leave together, behind its last outcome; else they leave at once."""
    told: list[str] = []

    def leave() -> None:
        told.append("left")

    def done(_: Outcome) -> None:
        told.append("answered")
        consensus.telling.afterwards(leave)

    for time in range(2, 5):
        consensus.submit(Command(time, OpenEpoch()), done)
    consensus.pump()
    assert told == ["answered"] * 3 + ["left"]
    consensus.telling.afterwards(leave)
    assert told[3:] == ["left"] * 2


async def test_a_barrier_returns_when_somebody_else_synced(consensus: Consensus, wal: FileWal) -> None:
    """A flush of the store, or a new file of the log, syncs too: who waits is told although nothing is left to sync."""
    _submit(consensus, Command(2, OpenEpoch()))
    with trio.fail_after(5):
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


async def test_a_flush_lets_the_log_forget(consensus: Consensus, wal: FileWal, store: SqliteStore) -> None:
    """What the store has for good is not kept in memory, and a second start needs only the rest."""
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
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(consensus.run)
            await consensus.catch_up()
            assert not consensus.is_behind
            nursery.cancel_scope.cancel()


async def test_what_a_full_disk_broke_off_is_never_gone_on_with(
    consensus: Consensus, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process ends by it, whatever who asked makes of it; until then no other task may find half a turn."""

    def full(*_: object) -> None:
        raise NoSpace("no room for the log")

    monkeypatch.setattr(FileWal, "append", full)
    with pytest.raises(NoSpace):
        _submit(consensus, Command(2, OpenEpoch()))
    assert _submit(consensus, Command(3, OpenEpoch())) == []
    with trio.fail_after(10), pytest.RaisesGroup(NoSpace, flatten_subgroups=True):
        await consensus.run()


async def test_who_asks_in_one_turn_shares_a_sync_that_is_waited_for(
    consensus: Consensus, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A quick disk answers before the turn is over."""
    monkeypatch.setattr("dwd.consensus.durability._QUICK_S", 60.0)
    monkeypatch.setattr("dwd.consensus.durability._PATIENCE_S", 60.0)
    before, told = consensus.statistics().syncs, list[int]()
    consensus.syncs.gather()
    for number in range(3):
        _submit(consensus, Command(2, OpenEpoch()))
        consensus.when_durable(partial(told.append, number))
    assert not told
    consensus.syncs.sync_gathered()
    assert (told, consensus.statistics().syncs - before) == ([0, 1, 2], 1)


async def test_a_quick_disk_that_hangs_does_not_hold_the_loop(
    consensus: Consensus, wal: FileWal, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody is told before it has answered."""
    monkeypatch.setattr("dwd.consensus.durability._QUICK_S", 60.0)
    works, sync, durable = threading.Event(), wal.sync, trio.Event()
    monkeypatch.setattr(wal, "sync", lambda: works.wait(30) and sync())
    consensus.syncs.gather()
    consensus.when_durable(durable.set)
    consensus.syncs.sync_gathered()
    assert not durable.is_set()
    works.set()
    with trio.fail_after(30):
        await durable.wait()
    assert consensus.is_durable


async def test_a_sync_that_was_waited_for_and_failed_ends_the_node(
    consensus: Consensus, wal: FileWal, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And nobody is told that it is durable."""

    def fail() -> None:
        raise WalFault("the disk says no")

    monkeypatch.setattr("dwd.consensus.durability._QUICK_S", 60.0)
    monkeypatch.setattr("dwd.consensus.durability._PATIENCE_S", 60.0)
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
async def test_what_will_be_waited_for_is_synced_while_it_is_applied(
    consensus: Consensus, wal: FileWal, monkeypatch: pytest.MonkeyPatch, hangs: bool
) -> None:
    """By one sync; nobody is told before its end, and the loop does not wait for a disk that hangs."""
    monkeypatch.setattr("dwd.consensus.durability._QUICK_S", 60.0)
    monkeypatch.setattr("dwd.consensus.durability._PATIENCE_S", 0.002 if hangs else 60.0)
    asked, works, sync, durable = threading.Event(), threading.Event(), wal.sync, trio.Event()
    before = consensus.statistics().syncs

    def slow_sync() -> None:
        asked.set()
        works.wait(30)
        sync()

    def applied(_: Outcome) -> None:
        assert asked.wait(5)
        consensus.when_durable(durable.set)
        assert not durable.is_set()
        if not hangs:
            works.set()

    monkeypatch.setattr(wal, "sync", slow_sync)
    consensus.syncs.gather()
    consensus.submit(Command(2, OpenEpoch()), applied)
    consensus.syncs.sync_beside(consensus.pump)
    consensus.syncs.sync_gathered()
    assert durable.is_set() != hangs
    works.set()
    with trio.fail_after(30):
        await durable.wait()
    assert (consensus.is_durable, consensus.statistics().syncs - before) == (True, 1)


async def test_what_another_region_waits_for_is_synced_while_it_is_applied(
    consensus: Consensus, wal: FileWal, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also by a slow disk, for which the loop does not wait; by one sync, and what follows is not hurried."""
    monkeypatch.setattr("dwd.consensus.durability._PATIENCE_S", 60.0)
    asked, works, sync = threading.Event(), threading.Event(), wal.sync
    before, seen = consensus.statistics().syncs, list[bool]()

    def slow_sync() -> None:
        asked.set()
        works.wait(30)
        sync()

    monkeypatch.setattr(wal, "sync", slow_sync)
    consensus.syncs.hurry()
    consensus.submit(Command(2, OpenEpoch()), lambda _: seen.append(asked.wait(5)))
    consensus.pump()
    assert (seen, consensus.is_durable) == ([True], False)
    durable = trio.Event()
    consensus.when_durable(durable.set)
    works.set()
    with trio.fail_after(30):
        await durable.wait()
    assert consensus.statistics().syncs == before + 1
    asked.clear()
    _submit(consensus, Command(3, OpenEpoch()))
    assert not asked.wait(0.05)


async def test_a_failure_beside_a_sync_leaves_none_under_way(
    consensus: Consensus, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else the process would wait for its end, and never end itself."""

    def applied(_: Outcome) -> None:
        raise WalFault("no")

    monkeypatch.setattr("dwd.consensus.durability._QUICK_S", 60.0)
    monkeypatch.setattr("dwd.consensus.durability._PATIENCE_S", 60.0)
    before = consensus.statistics().syncs
    consensus.submit(Command(2, OpenEpoch()), applied)
    with pytest.raises(WalFault):
        consensus.syncs.sync_beside(consensus.pump)
    assert consensus.statistics().syncs == before + 1


def test_a_disk_is_slow_after_some_slow_syncs_and_not_after_one(
    consensus: Consensus, monkeypatch: pytest.MonkeyPatch
) -> None:
    """However long that one took."""
    clock: list[float] = []
    monkeypatch.setattr("dwd.consensus.durability.perf_counter", lambda: clock.pop(0))

    def is_quick_after(*seconds: float) -> bool:
        for took in seconds:
            clock.extend((1.0, 1.0 + took))
            consensus._durability.sync_here()
        return consensus._durability.is_quick

    assert is_quick_after(*[0.0002] * 20, 0.05)
    assert is_quick_after(*[0.001] * 20)
    assert not is_quick_after(*[0.005] * 4)
