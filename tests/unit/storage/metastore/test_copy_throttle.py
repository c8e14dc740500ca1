"""Rate-limited copies of a real state store: completeness and cancellation."""

import os
import sqlite3
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from dwd.model.errors import CorruptStore
from dwd.model.ids import LogIndex, VolumeId
from dwd.model.units import MIB
from dwd.storage.metastore.copy_throttle import SYNC_BYTES, CopyThrottle
from dwd.storage.metastore.sqlite_snapshot import copy_state
from dwd.storage.metastore.sqlite_store import SqliteStore

VOLUME = VolumeId(b"v" * 16)
ROWS, ROW_BYTES = 1000, 16_000


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Path]:
    """A store of about 16 MiB."""
    path = tmp_path / "db"
    SqliteStore.create(path, VOLUME)
    opened = SqliteStore.open(path, VOLUME)
    for row in range(ROWS):
        opened.put(b"key %06d" % row, os.urandom(ROW_BYTES))
    opened.mark_applied(LogIndex(7))
    opened.begin_flush()
    opened.write_flush()
    opened.end_flush()
    yield path
    opened.close()


def test_a_copy_respects_its_rate_limit(store: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The copy is complete, and is synced incrementally."""
    target, synced = tmp_path / "copy", []
    sync = CopyThrottle._sync

    def recording_sync(throttle: CopyThrottle) -> None:
        synced.append(target.stat().st_size)
        sync(throttle)

    monkeypatch.setattr(CopyThrottle, "_sync", recording_sync)
    before = time.monotonic()
    assert copy_state(store, target, CopyThrottle(target, lambda: False, 32 * MIB)) == 7
    assert time.monotonic() - before > (ROWS * ROW_BYTES - SYNC_BYTES) / (32 * MIB)
    assert len(synced) >= ROWS * ROW_BYTES // (2 * SYNC_BYTES)
    with sqlite3.connect(target) as copy:
        assert copy.execute("SELECT count(*) FROM kv").fetchone()[0] >= ROWS


def test_a_cancelled_copy_stops_promptly(store: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is cancelled during its first pause."""
    target, pauses = tmp_path / "copy", []
    clock = SimpleNamespace(monotonic=lambda: 0.0, sleep=pauses.append)
    monkeypatch.setattr("dwd.storage.metastore.copy_throttle.time", clock)
    with pytest.raises(CorruptStore, match="interrupted"):
        copy_state(store, target, CopyThrottle(target, lambda: bool(pauses), 2 * MIB))
    assert len(pauses) == 1
