"""The filter of names, in its store: a name that is not there costs no read, and one that is there is never denied."""

import random
from contextlib import closing
from pathlib import Path

import pytest

from dwd.metastore import name_filter
from dwd.metastore.sqlite_store import SqliteStore
from dwd.model.ids import InodeNumber, LogIndex
from dwd.statemachine.schema import keys
from tests.unit.metastore.test_sqlite_store import VOLUME, flush


def entry(directory: int, name: int) -> bytes:
    """The key of a name."""
    return keys.entry(InodeNumber(directory), name * 7919 % 1000, b"%d" % name)


def store_with(path: Path, names: int) -> SqliteStore:
    """Newly opened; directory 1 has so many names in the file."""
    SqliteStore.create(path, VOLUME)
    with closing(SqliteStore.open(path, VOLUME)) as store:
        for name in range(names):
            store.put(entry(1, name), b"v")
        flush(store, 1)
    return SqliteStore.open(path, VOLUME)


def test_a_directory_that_grows_is_not_asked_for_new_names(tmp_path: Path) -> None:
    """Once it is; and for the few whose bits others have set."""
    with closing(store_with(tmp_path / "state", 3)) as store:
        for name in range(3, 1000):
            assert store.get(entry(1, name)) is None
            store.put(entry(1, name), b"v")
        assert store.statistics().file_reads < 10
        flush(store, 2)
        flush(store, 3)
        assert all(store.get(entry(1, name)) == b"v" for name in range(1000))


def test_nothing_is_said_of_a_directory_that_was_too_large(tmp_path: Path) -> None:
    """The names behind those that were surveyed are found."""
    with closing(store_with(tmp_path / "state", 300)) as store:
        assert store.get(entry(1, 300)) is None
        assert all(store.get(entry(1, name)) == b"v" for name in range(300))


def test_what_was_known_of_a_state_is_not_said_of_its_replacement(tmp_path: Path) -> None:
    """A snapshot brings names that were never put."""
    store_with(tmp_path / "other", 5).close()
    with closing(store_with(tmp_path / "state", 1)) as store:
        assert store.get(entry(1, 2)) is None
        store.write_replacement(str(tmp_path / "other"))
        store.end_replacement()
        assert store.get(entry(1, 3)) == b"v"


@pytest.mark.parametrize("bound", ["_NAMES_MAX", "_DIRECTORIES_MAX"])
def test_no_name_is_denied_however_often_the_filter_is_spent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bound: str
) -> None:
    """Directories are surveyed at any step of a flush: also while the file lacks the names that are being written."""
    monkeypatch.setattr(name_filter, bound, 3)
    chance = random.Random(1)
    there: set[bytes] = set()
    with closing(store_with(tmp_path / "state", 0)) as store:
        for index in range(2, 30):
            for step in (store.begin_flush, store.write_flush, store.end_flush):
                store.mark_applied(LogIndex(index))
                step()
                for _ in range(40):
                    key = entry(chance.randrange(4), chance.randrange(60))
                    assert (store.get(key) is not None) == (key in there)
                key = entry(chance.randrange(4), chance.randrange(60))
                there.add(key)
                store.put(key, b"v")
