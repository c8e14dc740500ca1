"""The store's name filter: an absent name needs no read, and an existing name is never reported absent."""

import random
from contextlib import closing
from pathlib import Path

import pytest

from dwd.model.ids import InodeNumber, LogIndex
from dwd.statemachine.schema import keys
from dwd.storage.metastore import name_filter
from dwd.storage.metastore.sqlite_store import SqliteStore
from tests.unit.storage.metastore.flushing import VOLUME, flush


def entry(directory: int, name: int) -> bytes:
    """Return the key of a directory entry."""
    return keys.entry(InodeNumber(directory), name * 7919 % 1000, b"%d" % name)


def store_with(path: Path, names: int) -> SqliteStore:
    """Return a freshly opened store whose file has `names` entries in directory 1."""
    SqliteStore.create(path, VOLUME)
    with closing(SqliteStore.open(path, VOLUME)) as store:
        for name in range(names):
            store.put(entry(1, name), b"v")
        flush(store, 1)
    return SqliteStore.open(path, VOLUME)


def test_new_names_in_a_growing_directory_need_few_file_reads(tmp_path: Path) -> None:
    """The file is read for the first scan and for a few false positives."""
    with closing(store_with(tmp_path / "state", 3)) as store:
        for name in range(3, 1000):
            assert store.get(entry(1, name)) is None
            store.put(entry(1, name), b"v")
        assert store.statistics().file_reads < 10
        flush(store, 2)
        flush(store, 3)
        assert all(store.get(entry(1, name)) == b"v" for name in range(1000))


def test_the_filter_is_not_used_for_a_directory_too_large_to_scan(tmp_path: Path) -> None:
    """Names beyond the scanned part are still found."""
    with closing(store_with(tmp_path / "state", 300)) as store:
        assert store.get(entry(1, 300)) is None
        assert all(store.get(entry(1, name)) == b"v" for name in range(300))


def test_the_filter_is_reset_when_the_state_is_replaced(tmp_path: Path) -> None:
    """A snapshot contains names that were never put into this store."""
    store_with(tmp_path / "other", 5).close()
    with closing(store_with(tmp_path / "state", 1)) as store:
        assert store.get(entry(1, 2)) is None
        store.write_replacement(str(tmp_path / "other"))
        store.end_replacement()
        assert store.get(entry(1, 3)) == b"v"


@pytest.mark.parametrize("limit_name", ["_NAMES_MAX", "_DIRECTORIES_MAX"])
def test_the_filter_has_no_false_negatives_when_it_overflows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit_name: str
) -> None:
    """Directories are scanned at every step of a flush, including while the file lacks the names being written."""
    monkeypatch.setattr(name_filter, limit_name, 3)
    rng = random.Random(1)
    existing: set[bytes] = set()
    with closing(store_with(tmp_path / "state", 0)) as store:
        for index in range(2, 30):
            for step in (store.begin_flush, store.write_flush, store.end_flush):
                store.mark_applied(LogIndex(index))
                step()
                for _ in range(40):
                    key = entry(rng.randrange(4), rng.randrange(60))
                    assert (store.get(key) is not None) == (key in existing)
                key = entry(rng.randrange(4), rng.randrange(60))
                existing.add(key)
                store.put(key, b"v")
