"""SqliteStore flushes, reads and statistics. See tests/contract for the port and test_sqlite_file for the format."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from dwd.model.errors import DiskFull, StoreFailed
from dwd.model.ids import LogIndex
from dwd.model.invariants import InvariantViolated
from dwd.storage.metastore import sqlite_file
from dwd.storage.metastore.sqlite_store import SqliteStore
from tests.unit.storage.metastore.flushing import VOLUME, flush

ALL = (b"", b"\xff" * 8)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """The path of an empty store that is not open."""
    made = tmp_path / "state"
    SqliteStore.create(made, VOLUME)
    return made


@pytest.fixture
def store(path: Path) -> Iterator[SqliteStore]:
    """An open, empty store."""
    with closing(SqliteStore.open(path, VOLUME)) as opened:
        yield opened


def test_a_new_store_is_empty_and_at_index_zero(store: SqliteStore) -> None:
    """Nothing has been applied, and there is nothing to flush."""
    assert (store.applied_index, store.durable_index) == (0, 0)
    assert list(store.range(*ALL)) == []
    assert not store.begin_flush()
    assert store.quick_check() == []


def test_a_polled_table_is_read_once_per_flush_and_stays_current(path, monkeypatch):
    reads, page = [], sqlite_file.SqliteFile.page
    monkeypatch.setattr(sqlite_file.SqliteFile, "page", lambda *args, **flags: reads.append(1) or page(*args, **flags))
    with closing(SqliteStore.open(path, VOLUME)) as store:
        for index in range(1, 6):
            store.put(b"N%d" % index, b"node")
            store.delete(b"N%d" % (index - 3))
            store.mark_applied(LogIndex(index))
            expected = [b"N%d" % number for number in range(max(1, index - 2), index + 1)]
            for step in (store.begin_flush, store.write_flush, store.end_flush):
                step()
                assert [key for key, _ in store.range(b"N", b"O")] == expected
        assert len(reads) == 5
        SqliteStore.create(empty := path.with_name("empty"), VOLUME)
        store.write_replacement(str(empty))
        store.end_replacement()
        assert not list(store.range(b"N", b"O"))


# --- flushing


def test_the_durable_index_advances_only_at_the_end_of_a_flush(store: SqliteStore) -> None:
    """During a flush, reads see both the batch and later changes."""
    store.put(b"a", b"1")
    store.put(b"b", b"1")
    store.mark_applied(LogIndex(5))
    assert store.begin_flush()
    assert store.pending_rows == store.pending_bytes == 0
    assert (store.get(b"a"), store.get(b"b")) == (b"1", b"1")
    assert list(store.range(*ALL)) == [(b"a", b"1"), (b"b", b"1")]
    store.put(b"b", b"2")
    store.delete(b"a")
    store.mark_applied(LogIndex(6))
    store.write_flush()
    assert (store.durable_index, store.applied_index) == (0, 6)
    store.end_flush()
    assert (store.durable_index, store.applied_index) == (5, 6)
    assert list(store.range(*ALL)) == [(b"b", b"2")]
    assert store.pending_rows == 2


def test_an_index_without_rows_becomes_durable_too(path: Path) -> None:
    """This allows the log to be truncated past commands that change nothing."""
    with closing(SqliteStore.open(path, VOLUME)) as store:
        flush(store, 9)
        assert store.durable_index == 9
        assert not store.begin_flush()
    with closing(SqliteStore.open(path, VOLUME)) as store:
        assert store.applied_index == 9


def test_a_batch_never_ends_inside_a_command(store: SqliteStore) -> None:
    """Rows put after the last mark cannot be flushed under its index (K3), and indexes never decrease (K1)."""
    store.mark_applied(LogIndex(3))
    store.put(b"a", b"1")
    with pytest.raises(InvariantViolated, match="K3"):
        store.begin_flush()
    with pytest.raises(InvariantViolated, match="K1"):
        store.mark_applied(LogIndex(2))


def test_flush_steps_out_of_order_violate_an_invariant(store: SqliteStore) -> None:
    """Writing before beginning, beginning twice and ending before writing all violate K2."""
    with pytest.raises(InvariantViolated, match="K2"):
        store.write_flush()
    store.mark_applied(LogIndex(1))
    store.begin_flush()
    with pytest.raises(InvariantViolated, match="K2"):
        store.begin_flush()
    with pytest.raises(InvariantViolated, match="K2"):
        store.end_flush()


def test_large_values_and_large_batches_are_flushed_completely(path: Path) -> None:
    """Covers large values, more rows than fit in one statement, and bulk deletes."""
    rows = {b"large%d" % number: bytes([number]) * 70_000 for number in range(20)}
    rows |= {b"small%d" % number: b"%d" % number for number in range(1000)}
    with closing(SqliteStore.open(path, VOLUME)) as store:
        for key, value in rows.items():
            store.put(key, value)
        flush(store, 1)
        for number in range(700):
            store.delete(b"small%d" % number)
            del rows[b"small%d" % number]
        flush(store, 2)
    with closing(SqliteStore.open(path, VOLUME)) as store:
        assert list(store.range(*ALL)) == sorted(rows.items())
        assert all(store.get(b"small%d" % number) is None for number in range(700))
        assert store.quick_check() == []


def test_a_long_reader_delays_only_the_checkpoint(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The batch is durable although a long read keeps SQLite's WAL from being truncated. The next flush does that."""
    monkeypatch.setattr(sqlite_file, "_LOCK_WAIT_S", 0.01)
    log = path.with_name("state-wal")
    with closing(SqliteStore.open(path, VOLUME)) as store:
        with closing(sqlite_file._connect(path, VOLUME, "ro", 1 << 20)) as reader:
            reader.execute("BEGIN")
            reader.execute("SELECT * FROM kv").fetchall()
            store.put(b"a", b"1")
            flush(store, 1)
            assert store.durable_index == 1
            assert log.stat().st_size > 0
        store.put(b"b", b"1")
        flush(store, 2)
        assert log.stat().st_size == 0


def test_a_flush_to_a_full_disk_fails_and_keeps_the_previous_batch(path: Path) -> None:
    with closing(SqliteStore.open(path, VOLUME)) as store:
        store.put(b"a", b"1")
        flush(store, 1)
        store._file._writer.execute("PRAGMA max_page_count = 8")
        for number in range(1000):
            store.put(b"%d" % number, b"x" * 100)
        store.mark_applied(LogIndex(2))
        store.begin_flush()
        with pytest.raises(StoreFailed, match="the disk is full"):
            store.write_flush()
        assert store.durable_index == 1
    with closing(SqliteStore.open(path, VOLUME)) as store:
        assert store.applied_index == 1
        assert list(store.range(*ALL)) == [(b"a", b"1")]


def test_a_canceled_flush_keeps_its_rows_beneath_later_changes(path: Path) -> None:
    with closing(SqliteStore.open(path, VOLUME)) as store:
        store._file._writer.execute("PRAGMA max_page_count = 8")
        for key in (b"changed", b"deleted", b"kept"):
            store.put(key, bytes(100_000))
        store.mark_applied(LogIndex(1))
        store.begin_flush()
        store.put(b"changed", b"later")
        store.delete(b"deleted")
        with pytest.raises(DiskFull):
            store.write_flush()
        store.cancel_flush()
        expected = [(b"changed", b"later"), (b"kept", bytes(100_000))]
        assert list(store.range(*ALL)) == expected
        store._file._writer.execute("PRAGMA max_page_count = 1000")
        flush(store, 2)
    with closing(SqliteStore.open(path, VOLUME)) as store:
        assert list(store.range(*ALL)) == expected


# --- reading


def test_reads_are_cached(path: Path) -> None:
    """The file is read once per row, present or absent. Later changes are still visible."""
    with closing(SqliteStore.open(path, VOLUME)) as store:
        store.put(b"a", b"1")
        flush(store, 1)
    with closing(SqliteStore.open(path, VOLUME)) as store:
        for _ in range(3):
            assert store.get(b"a") == b"1"
            assert store.get(b"absent") is None
        assert store.statistics().file_reads == 2
        assert store.statistics().cached_rows == 2
        store.put(b"absent", b"now")
        flush(store, 2)
        flush(store, 3)
        assert store.get(b"absent") == b"now"


def test_statistics_count_flushes_and_pending_rows(store: SqliteStore) -> None:
    store.put(b"a", b"12")
    store.put(b"a", b"123")
    store.delete(b"b")
    flush(store, 4)
    store.put(b"cc", b"1")
    statistics = store.statistics()
    assert (statistics.applied_index, statistics.durable_index, statistics.flushes, statistics.flushed_rows) == (
        4,
        4,
        1,
        2,
    )
    assert (statistics.pending_rows, statistics.pending_bytes) == (1, 3)
