"""The SqliteStore file: refusals on opening, detection of corruption, and the state after kill -9."""

import os
import shutil
import sqlite3
import subprocess
import sys
import time
from contextlib import closing, suppress
from pathlib import Path

import pytest

from dwd.model.cluster_version import NEWEST
from dwd.model.errors import CorruptStore, FormatTooNew, StoreFailed, VolumeMismatch
from dwd.model.ids import LogIndex, VolumeId
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State
from dwd.storage.metastore.sqlite_snapshot import copy_state
from dwd.storage.metastore.sqlite_store import SqliteStore

VOLUME = VolumeId(bytes(range(16)))
OTHER = VolumeId(b"another volume's")
GOLDEN = Path(__file__).parents[3] / "golden" / "store_v1.sqlite"
ALL = (b"", b"\xff" * 8)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """The path of an empty store that is not open."""
    made = tmp_path / "state"
    SqliteStore.create(made, VOLUME)
    return made


def flush(store: SqliteStore, index: int) -> None:
    """Mark `index` as applied and flush."""
    store.mark_applied(LogIndex(index))
    assert store.begin_flush()
    store.write_flush()
    store.end_flush()


def edit(path: Path, statement: str) -> None:
    """Run a statement directly on the file, bypassing the store."""
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute(statement)


# --- opening and creating


def test_create_never_overwrites_an_existing_store(path: Path) -> None:
    """A leftover SQLite WAL file also blocks creation. Nothing is changed."""
    before = path.read_bytes()
    with pytest.raises(VolumeMismatch, match="state exists"):
        SqliteStore.create(path, OTHER)
    assert path.read_bytes() == before
    path.rename(path.with_name("state-wal"))
    with pytest.raises(VolumeMismatch, match="state-wal exists"):
        SqliteStore.create(path, OTHER)
    assert not path.exists()


def test_create_discards_the_files_of_an_interrupted_attempt(tmp_path: Path) -> None:
    """The old draft's WAL is not replayed into the new store."""
    (tmp_path / "state.new").write_bytes(b"half")
    (tmp_path / "state.new-wal").write_bytes(b"half")
    SqliteStore.create(tmp_path / "state", VOLUME)
    assert os.listdir(tmp_path) == ["state"]
    SqliteStore.open(tmp_path / "state", VOLUME).close()


def test_create_in_a_missing_directory_raises_store_failed(tmp_path: Path) -> None:
    """The error includes the path."""
    with pytest.raises(StoreFailed, match="nowhere"):
        SqliteStore.create(tmp_path / "nowhere" / "state", VOLUME)


def test_a_path_with_uri_metacharacters_is_used_literally(tmp_path: Path) -> None:
    """Covers question marks, percent signs and non-UTF-8 bytes."""
    directory = tmp_path / os.fsdecode(b"a?mode=memory&x=%41#\xff")
    directory.mkdir()
    SqliteStore.create(directory / "state", VOLUME)
    SqliteStore.open(directory / "state", VOLUME).close()
    assert os.listdir(directory) == ["state"]


@pytest.mark.parametrize("content", [b"", b"not a database" * 1000, b"SQLite format 3\0" + b"\xa5" * 8176])
def test_a_file_that_is_not_a_store_is_reported_as_corrupt(tmp_path: Path, content: bytes) -> None:
    """Covers an empty file, garbage and a bad header. The error has the path and a remedy. The file is unchanged."""
    path = tmp_path / "state"
    path.write_bytes(content)
    with pytest.raises(CorruptStore, match=r"state.*restore it from a backup"):
        SqliteStore.open(path, VOLUME)
    assert path.read_bytes() == content


def test_a_missing_store_is_reported_and_not_recreated(tmp_path: Path) -> None:
    with pytest.raises(CorruptStore, match="is missing"):
        SqliteStore.open(tmp_path / "state", VOLUME)
    assert os.listdir(tmp_path) == []


def test_a_database_of_another_program_is_refused(tmp_path: Path) -> None:
    """It is a valid SQLite file, but lacks the application id."""
    edit(tmp_path / "state", "CREATE TABLE kv (k, v)")
    with pytest.raises(CorruptStore, match=r"not a state store.*backup"):
        SqliteStore.open(tmp_path / "state", VOLUME)


def test_a_newer_format_is_refused(path: Path) -> None:
    """The error gives both version numbers."""
    edit(path, "PRAGMA user_version = 99")
    with pytest.raises(FormatTooNew, match=rf"format 99, .* supports only {NEWEST}"):
        SqliteStore.open(path, VOLUME)


def test_copies_and_replacements_carry_the_cluster_version(path: Path, tmp_path: Path) -> None:
    """user_version follows the version row into snapshots, and into the stores that are restored from them."""
    copy, follower = tmp_path / "copy", tmp_path / "follower"
    with closing(SqliteStore.open(path, VOLUME)) as store:
        store.put(keys.VERSION, records.VERSION.encode(records.VersionRecord(LogIndex(7), 2)))
        flush(store, 7)
        copy_state(path, copy)
    SqliteStore.create(follower, VOLUME)
    with closing(SqliteStore.open(follower, VOLUME)) as store:
        store.write_replacement(str(copy))
    assert [path.read_bytes()[60:64] for path in (path, copy, follower)] == [b"\0\0\0\2"] * 3


def test_a_newer_version_row_is_refused(path: Path) -> None:
    """The row applies even if the header does not show it, as after a crash before the checkpoint."""
    with closing(SqliteStore.open(path, VOLUME)) as store:
        store.put(keys.VERSION, records.VERSION.encode(records.VersionRecord(LogIndex(7), 99)))
        flush(store, 7)
    edit(path, "PRAGMA user_version = 2")
    with pytest.raises(FormatTooNew, match="format 99"):
        SqliteStore.open(path, VOLUME)


def test_format_2_stays_readable(tmp_path: Path) -> None:
    """The golden file opens, and has its cluster version."""
    path = Path(shutil.copy(GOLDEN.with_name("store_v2.sqlite"), tmp_path))
    with closing(SqliteStore.open(path, VOLUME)) as store:
        assert (store.applied_index, State(store).version) == (7, 2)


def test_another_volumes_store_is_refused(path: Path) -> None:
    """The store still opens with the correct volume id afterwards."""
    with pytest.raises(VolumeMismatch, match=VOLUME.hex()):
        SqliteStore.open(path, OTHER)
    SqliteStore.open(path, VOLUME).close()


@pytest.mark.parametrize("name", ["volume", "applied"])
def test_damaged_or_missing_identity_is_corrupt(path: Path, name: str) -> None:
    """The volume id and applied index have checksums like rows. A wrong index would apply commands twice."""
    edit(
        path, f"UPDATE meta SET v = x'00' || substr(v, 2, 6) || x'01' || substr(v, 9) WHERE k = CAST('{name}' AS BLOB)"
    )
    with pytest.raises(CorruptStore, match="checksum"):
        SqliteStore.open(path, VOLUME)
    edit(path, f"DELETE FROM meta WHERE k = CAST('{name}' AS BLOB)")
    with pytest.raises(CorruptStore, match=f"lacks its {name}"):
        SqliteStore.open(path, VOLUME)


def test_format_1_stays_readable(tmp_path: Path) -> None:
    """The golden file opens, and has its rows and its applied index."""
    path = tmp_path / "state"
    shutil.copy(GOLDEN, path)
    with closing(SqliteStore.open(path, VOLUME)) as store:
        assert store.applied_index == 7
        assert list(store.range(*ALL)) == [(b"", b"empty key"), (b"D\0\1name", b"\0\xff"), (b"I\0\1", b"")]
        assert store.quick_check() == []


def test_a_new_store_is_written_in_format_1(path: Path) -> None:
    """A raw row is the value followed by the xxh3 of key and value. This pins the exact bytes."""
    with closing(SqliteStore.open(path, VOLUME)) as store:
        store.put(b"key", b"value")
        flush(store, 258)
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA application_id").fetchone() == (0x44574653,)
        assert connection.execute("PRAGMA user_version").fetchone() == (1,)
        assert connection.execute("SELECT * FROM kv").fetchall() == [
            (b"key", b"value" + bytes.fromhex("a986367d94cda23c"))
        ]
        assert connection.execute("SELECT * FROM meta").fetchall() == [
            (b"applied", bytes.fromhex("0000000000000102411868f9ec7769f5")),
            (b"volume", VOLUME + bytes.fromhex("cabf2e7168a24964")),
        ]


# --- damage


def damage(path: Path, old: bytes, new: bytes) -> None:
    """Simulate disk corruption by replacing the only occurrence of `old` with `new`."""
    content = path.read_bytes()
    assert content.count(old) == 1
    path.write_bytes(content.replace(old, new))


def test_a_damaged_row_is_never_returned(path: Path) -> None:
    """get, range, last and quick_check detect one changed byte in a key or value. The check names the row."""
    with closing(SqliteStore.open(path, VOLUME)) as store:
        for key in (b"first", b"second", b"third"):
            store.put(key, b"value of " + key)
        flush(store, 1)
    damage(path, b"value of second", b"value of secund")
    damage(path, b"firstvalue", b"farstvalue")
    with closing(SqliteStore.open(path, VOLUME)) as store:
        assert store.get(b"third") == b"value of third"
        for read in (
            lambda: store.get(b"second"),
            lambda: store.get(b"farst"),
            lambda: list(store.range(b"s", b"t")),
            lambda: store.last(b"s", b"t"),
        ):
            with pytest.raises(CorruptStore, match="checksum"):
                read()
        found = store.quick_check()
        assert len(found) == 2
        assert b"farst".hex() in found[0]
        assert b"second".hex() in found[1]


def test_a_flipped_bit_in_the_header_or_schema_raises_only_corrupt_store(tmp_path: Path) -> None:
    """Only CorruptStore triggers a restore from a mirror. SQLite's errors quote the damaged schema text."""
    path, intact = tmp_path / "state", GOLDEN.read_bytes()
    tables = range(intact.index(b"CREATE TABLE meta"), 4096)
    for at, bits in [(at, bits) for at in (16, 18, 19, 47, *tables) for bits in (1, 0x10, 0x80)]:
        damaged = bytearray(intact)
        damaged[at] ^= bits
        path.write_bytes(damaged)
        with suppress(CorruptStore), closing(SqliteStore.open(path, VOLUME)) as store:
            assert isinstance(store.quick_check(), list)
            list(store.range(*ALL))
            store.put(b"key", b"value")
            flush(store, 8)
        path.with_name("state-wal").unlink(missing_ok=True)


def test_a_damaged_page_is_detected(path: Path) -> None:
    """If SQLite's own structure is broken, reads raise CorruptStore and the check lists the damage."""
    with closing(SqliteStore.open(path, VOLUME)) as store:
        for number in range(2000):
            store.put(b"%06d" % number, b"x" * 50)
        flush(store, 1)
    with path.open("r+b") as file:
        for page in range(8, 16):
            file.seek(4096 * page)
            file.write(b"\xa5" * 64)
    with closing(SqliteStore.open(path, VOLUME)) as store:
        with pytest.raises(CorruptStore, match=r"state.*backup"):
            list(store.range(*ALL))
        assert store.quick_check() != []
        assert str(path) in store.quick_check()[0]


def test_a_row_with_the_wrong_column_type_is_detected(path: Path) -> None:
    """Damage to a row header can turn a blob into a number or text. This raises CorruptStore instead of crashing."""
    with closing(SqliteStore.open(path, VOLUME)) as store:
        for key in (b"a", b"b", b"c"):
            store.put(key, b"\xff" * 20)
        flush(store, 1)
    edit(path, "UPDATE kv SET v = 5 WHERE k = CAST('a' AS BLOB)")
    edit(path, "UPDATE kv SET v = CAST(x'ff' AS TEXT) WHERE k = CAST('b' AS BLOB)")
    with closing(SqliteStore.open(path, VOLUME)) as store:
        for key in (b"a", b"b"):
            with pytest.raises(CorruptStore, match=r"row .* (has the wrong column type|does not match its checksum)"):
                store.get(key)
        assert store.get(b"c") == b"\xff" * 20
        assert len(store.quick_check()) == 2


# --- other processes

WRITER = """
import sys
from pathlib import Path
from dwd.storage.metastore.sqlite_store import SqliteStore
store = SqliteStore.open(Path(sys.argv[1]), bytes(range(16)))
index = store.applied_index
while True:
    index += 1
    for number in range(4000):
        store.put(b"%05d" % number, b"%08d" % index + b"x" * 2000)
    store.delete(b"gone%d" % (index - 1))
    store.put(b"gone%d" % index, b"")
    store.mark_applied(index)
    store.begin_flush()
    print("begun", index, flush=True)
    store.write_flush()
    store.end_flush()
    print("durable", index, flush=True)
"""


SECOND = """
import sys
from pathlib import Path
from dwd.storage.metastore import sqlite_store
from dwd.storage.metastore.sqlite_store import SqliteStore
from dwd.model.errors import DataBusy
sqlite_store._LOCK_WAIT_S = 0.01
try:
    SqliteStore.open(Path(sys.argv[1]), bytes(range(16)))
except DataBusy as busy:
    print(busy)
"""


def kill_when(path: Path, log_bytes: int) -> tuple[int, int]:
    """Kill the writer in its third flush, once the SQLite WAL has `log_bytes`.

    Return the last durable index and the last index whose flush was started.
    """
    log = path.with_name(path.name + "-wal")
    with subprocess.Popen([sys.executable, "-c", WRITER, str(path)], stdout=subprocess.PIPE, text=True) as writer:
        assert writer.stdout is not None
        lines = [writer.stdout.readline() for _ in range(5)]
        deadline = time.monotonic() + 10
        while log.stat().st_size < log_bytes and time.monotonic() < deadline:
            pass
        writer.kill()
        lines += writer.stdout.readlines()
    indexes = {stage: int(number) for stage, number in (line.split() for line in lines)}
    return indexes["durable"], indexes["begun"]


@pytest.mark.long
@pytest.mark.slow
def test_kill_9_during_a_flush_is_atomic(path: Path) -> None:
    """At each of five kill points the store holds one complete batch and its index. No durable batch is lost."""
    caught = 0
    for log_bytes in (0, 1, 3 << 20, 6 << 20, 9 << 20):
        durable, begun = kill_when(path, log_bytes)
        caught += begun > durable
        with closing(SqliteStore.open(path, VOLUME)) as store:
            index = store.applied_index
            assert index in {durable, begun}
            rows = dict(store.range(*ALL))
            assert rows.pop(b"gone%d" % index) == b""
            assert len(rows) == 4000
            assert {value[:8] for value in rows.values()} == {b"%08d" % index}
            assert store.quick_check() == []
    assert caught >= 3, "too few kills hit a flush, so the test is inconclusive"


def test_a_second_process_cannot_open_the_store(path: Path) -> None:
    """It gets DataBusy, and the first process is unaffected."""
    with closing(SqliteStore.open(path, VOLUME)) as store:
        store.put(b"a", b"1")
        run = subprocess.run([sys.executable, "-c", SECOND, str(path)], capture_output=True, text=True, check=True)
        assert "open in another process" in run.stdout
        flush(store, 1)
        assert store.get(b"a") == b"1"
