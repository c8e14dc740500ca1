"""A volume that cannot be opened is refused with a clear message and code, and is left unchanged."""

import json
import re
import shlex
import shutil
import sqlite3
import struct
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
import xxhash

from dwd.codec.page import PAGE_BYTES
from dwd.storage.bricks.io.identity import _COPIES
from tests.integration.conftest import MakeDaemon
from tests.integration.daemon import Daemon, dwd, fingerprint, flip, wait_until
from tests.integration.mount_client import Refused

REFUSED, FAULT = 3, 4


@pytest.fixture
def stopped(daemon: Daemon) -> Daemon:
    """A volume with a few files, whose daemon was killed."""
    client = daemon.client()
    for i in range(30):
        client.store(client.make(b"%d" % i).number, 0, b"x" * 20_000)
    client.barrier()
    daemon.kill()
    return daemon


def assert_refused(daemon: Daemon, code: int, name: str, *fragments: str, options: tuple[str, ...] = ()) -> None:
    """Assert that the daemon refuses to start, gives the reason, and changes nothing."""
    before = fingerprint(daemon.data)
    result = dwd("serve", "--json", "--data", daemon.data, *options, timeout_s=60)
    assert result.code == code, (result.out, result.err)
    assert result.error["code"] == name
    for fragment in fragments:
        assert fragment in str(result.error["message"]), result.error
    assert result.error["remedy"]
    assert fingerprint(daemon.data) == before


def assert_still_works(daemon: Daemon) -> None:
    """Assert that the daemon starts and that all files are intact."""
    daemon.start()
    client = daemon.client()
    for i in range(30):
        inode = client.lookup(b"%d" % i)
        assert inode is not None
        assert client.read_all(inode.number) == b"x" * 20_000
    daemon.assert_fsck_clean()


def test_a_directory_with_unrelated_files_is_left_unchanged(make_daemon: MakeDaemon, tmp_path: Path) -> None:
    """Not even a lock file is created."""
    data = tmp_path / "photos"
    data.mkdir()
    (data / "beach.jpg").write_bytes(b"sand")
    assert_refused(make_daemon(data=data), REFUSED, "volume-mismatch", "beach.jpg")


@pytest.mark.long
def test_a_volume_without_its_identity_is_not_recreated(stopped: Daemon) -> None:
    kept = (stopped.data / "identity").read_bytes()
    (stopped.data / "identity").unlink()
    assert_refused(stopped, REFUSED, "volume-mismatch", "wal")
    shutil.rmtree(stopped.data / "store")
    shutil.rmtree(stopped.data / "wal")
    assert_refused(stopped, REFUSED, "volume-mismatch", "not empty")
    assert kept


def test_the_existing_option_never_creates_a_volume(make_daemon: MakeDaemon, tmp_path: Path) -> None:
    """An empty directory stays empty, because a restart must find the original volume."""
    data = tmp_path / "emptied"
    data.mkdir()
    assert_refused(make_daemon(data=data), FAULT, "corrupt-store", "no volume", options=("--existing", "--bricks", "6"))
    assert not list(data.iterdir())


def test_invalid_settings_create_nothing(tmp_path: Path) -> None:
    """Covers invalid protections, invalid brick counts and duplicate bricks."""
    data = tmp_path / "new"
    for options, name in (
        (("--bricks", "5", "--protection", "4+2"), "bad-config"),
        (("--protection", "17"), "bad-config"),
        (("--bricks", "0"), "bad-config"),
        (("--bricks", "100000"), "bad-config"),
        (("--brick", tmp_path / "b", "--brick", tmp_path / "b"), "bad-config"),
    ):
        result = dwd("serve", "--json", "--data", data, *options)
        assert result.code == REFUSED, result
        assert result.error["code"] == name
        assert not data.exists()
        assert not (tmp_path / "b").exists()


def test_a_nonempty_brick_directory_is_refused_and_nothing_is_created(tmp_path: Path) -> None:
    """The command can then be repeated with the right directory."""
    bricks = [tmp_path / f"b{i}" for i in range(3)]
    bricks[2].mkdir()
    (bricks[2] / "thesis.tex").write_bytes(b"mine")
    options = [argument for brick in bricks for argument in ("--brick", brick)]
    result = dwd("serve", "--json", "--data", tmp_path / "data", *options)
    assert (result.code, result.error["code"]) == (REFUSED, "volume-mismatch")
    assert not (tmp_path / "data").exists()
    assert not bricks[0].exists()
    assert [path.name for path in bricks[2].iterdir()] == ["thesis.tex"]


@pytest.mark.long
def test_options_that_contradict_the_volume_are_refused(stopped: Daemon) -> None:
    """Covers a different protection, brick count and brick directory."""
    assert_refused(stopped, REFUSED, "bad-config", "4+2", options=("--protection", "Replica2"))
    assert_refused(stopped, REFUSED, "bad-config", "6 bricks", options=("--bricks", "7"))
    assert_refused(stopped, REFUSED, "bad-config", "different bricks", options=("--brick", "/nowhere"))
    assert_still_works(stopped)


def test_a_second_daemon_is_refused_and_the_first_keeps_serving(daemon: Daemon) -> None:
    client = daemon.client()
    result = dwd("serve", "--json", "--data", daemon.data)
    assert (result.code, result.error["code"]) == (REFUSED, "data-busy")
    assert client.make(b"f").size == 0


@pytest.mark.long
def test_the_daemon_starts_with_missing_bricks(stopped: Daemon) -> None:
    """Status names the bricks and the consequences. Beyond the tolerated losses, reads fail with EIO."""
    for index in (1, 4):
        stopped.brick(index).rename(stopped.data.parent / f"away{index}")
    stopped.start()
    status = json.loads(dwd("status", "--json", "--data", stopped.data).out)
    assert [brick["id"] for brick in status["bricks"] if brick["state"] == "missing"] == [2, 5]
    assert status["state"] == "degraded"
    wait_until(lambda: len(problems(stopped)) == 5)  # once healing has scanned all segments
    assert [problem.split(maxsplit=2)[:2] for problem in problems(stopped)] == [
        ["brick", "2"],
        ["brick", "5"],
        ["new", "data"],  # is written with less protection
        ["30", "segments"],  # have no margin
        ["30", "segments"],  # are below their protection
    ]
    assert len(stopped.shards()) == 30 * 4  # the bricks may return, so nothing is rebuilt yet
    client = stopped.client()
    inode = client.lookup(b"3")
    assert inode is not None
    assert client.read_all(inode.number) == b"x" * 20_000
    stopped.kill()
    stopped.brick(5).rename(stopped.data.parent / "away5")
    stopped.start()
    client = stopped.client()
    with pytest.raises(Refused, match="segment-lost 5"):
        client.read_all(inode.number)
    wait_until(lambda: any(problem.startswith("30 segments are unreadable") for problem in problems(stopped)))
    stopped.kill()
    for index in (1, 4, 5):
        (stopped.data.parent / f"away{index}").rename(stopped.brick(index))
    assert_still_works(stopped)


def problems(daemon: Daemon) -> list[str]:
    """Return the problems that `dwd status` lists."""
    found = json.loads(dwd("status", "--json", "--data", daemon.data).out)["problems"]
    assert isinstance(found, list)
    return found


@pytest.mark.long
def test_the_refusal_of_a_renamed_brick_names_a_command_that_works(stopped: Daemon) -> None:
    """The brick keeps its data at the new path."""
    new = stopped.brick(0).rename(stopped.data.parent / "new disk")
    message = str(dwd("serve", "--json", "--data", stopped.data, "--brick", new, timeout_s=60).error["message"])
    result = dwd(*shlex.split(message.split("`")[1])[1:], "--yes", timeout_s=60)
    assert result.code == 0, (result.out, result.err)
    assert_still_works(stopped)


@pytest.mark.long
def test_swapped_bricks_are_detected(stopped: Daemon) -> None:
    """Each brick is identified by its superblock, the swap is logged, and all data is intact."""
    other = stopped.data.parent / "swap"
    stopped.brick(0).rename(other)
    stopped.brick(1).rename(stopped.brick(0))
    other.rename(stopped.brick(1))
    assert_still_works(stopped)
    assert "have changed paths" in stopped.log()


@pytest.mark.long
@pytest.mark.mount
def test_the_daemon_starts_without_a_read_only_brick(stopped: Daemon) -> None:
    """A disk that the kernel has remounted read-only counts as missing."""
    brick = stopped.brick(2)
    subprocess.run(["mount", "--bind", brick, brick], check=True)
    try:
        subprocess.run(["mount", "-o", "remount,bind,ro", brick], check=True)
        stopped.start()
        assert f"brick {brick}" in stopped.log()
        assert "Read-only" in stopped.log()
        stopped.kill()
    finally:
        subprocess.run(["umount", brick], check=True)
    assert_still_works(stopped)


def newer_page(path: Path, version_at: int) -> None:
    """Raise the version in a page, and update its checksum."""
    page = bytearray(path.read_bytes()[:PAGE_BYTES])
    struct.pack_into("<I", page, version_at, 99)
    struct.pack_into("<Q", page, PAGE_BYTES - 8, xxhash.xxh3_64_intdigest(bytes(page[:-8])))
    with path.open("r+b") as file:
        file.write(page)


def newer_identity(data: Path) -> None:
    """Raise the version of DATA/identity."""
    raw = bytearray((data / "identity").read_bytes())
    struct.pack_into("<I", raw, 8, 99)
    struct.pack_into("<Q", raw, 16, xxhash.xxh3_64_intdigest(bytes(raw[:16] + raw[24:])))
    (data / "identity").write_bytes(raw)


def newer_store(data: Path) -> None:
    """Raise the user_version of the state store."""
    with (data / "store" / "namespace.db").open("r+b") as file:
        file.seek(60)
        file.write(struct.pack(">I", 99))


def newer_superblock(data: Path) -> None:
    """Raise the version of both copies on a brick."""
    for copy in _COPIES:
        newer_page(data / "bricks" / "4" / copy, 8)


def newer_wal(data: Path) -> None:
    """Raise the version of the first log file, and update its header checksum."""
    path = min((data / "wal").glob("*.wal"))
    header = bytearray(path.read_bytes()[:56])
    struct.pack_into("<I", header, 8, 99)
    struct.pack_into("<Q", header, 48, xxhash.xxh3_64_intdigest(bytes(header[:48])))
    with path.open("r+b") as file:
        file.write(header)


@pytest.mark.long
@pytest.mark.parametrize("change", [newer_identity, newer_store, newer_superblock, newer_wal])
def test_a_newer_format_in_any_file_is_refused_without_changes(stopped: Daemon, change: object) -> None:
    assert callable(change)
    change(stopped.data)
    assert_refused(stopped, REFUSED, "format-too-new", "99")


@pytest.mark.long
def test_a_torn_tail_of_the_log_is_recovered(stopped: Daemon) -> None:
    """A power failure can leave garbage after the last record."""
    last = max((stopped.data / "wal").glob("*.wal"))
    raw = last.read_bytes()
    end = len(raw.rstrip(b"\0"))
    with last.open("r+b") as file:
        file.seek((end + 4095) // 4096 * 4096)
        file.write(b"\xa5" * 300)
    assert_still_works(stopped)


@pytest.mark.long
def test_a_damaged_record_in_mid_log_is_refused_with_its_offset(stopped: Daemon) -> None:
    """The record is neither skipped nor truncated, and the error names the file and the byte."""
    last = max((stopped.data / "wal").glob("*.wal"))
    raw = last.read_bytes()
    records = [match.start() for match in re.finditer(rb"\xd7WALrec\n", raw)]
    record = records[len(records) // 2]
    for offset in (record + 3, record + 30, record + 70):
        flip(last, offset)
        assert_refused(stopped, FAULT, "corrupt-wal", str(last), f"byte {record}")
        flip(last, offset)
    assert_still_works(stopped)


@pytest.mark.long
def test_a_missing_log_file_is_refused(stopped: Daemon) -> None:
    """Without its log, the state would silently roll back."""
    stopped.start()
    stopped.stop()
    for path in (stopped.data / "wal").glob("*.wal"):
        path.unlink()
    assert_refused(stopped, FAULT, "corrupt-wal")


def _row_offsets(store: Path) -> list[int]:
    """Return the offsets of one row's value in the file. Free pages may contain copies of it."""
    with closing(sqlite3.connect(f"file:{store}?immutable=1", uri=True)) as database:
        (value,) = database.execute("SELECT v FROM kv WHERE length(v) BETWEEN 30 AND 300 LIMIT 1").fetchone()
    return [found.start() for found in re.finditer(re.escape(value), store.read_bytes())]


@pytest.mark.long
def test_a_damaged_state_store_is_refused_or_reported_by_fsck(stopped: Daemon) -> None:
    """A row that does not match its checksum is never returned."""
    stopped.start()
    stopped.stop()
    store = stopped.data / "store" / "namespace.db"
    for row in _row_offsets(store):
        flip(store, row)
    result = stopped.fsck()
    assert result.code in {1, FAULT}
    assert "damaged-store" in result.out or "corrupt-store" in result.out
    store.write_bytes(b"this is no database")
    assert_refused(stopped, FAULT, "corrupt-store", str(store))
    store.unlink()
    assert_refused(stopped, FAULT, "corrupt-store", "missing")


@pytest.mark.long
def test_a_damaged_identity_is_refused(stopped: Daemon) -> None:
    """The error names the file and a remedy."""
    flip(stopped.data / "identity", 40)
    assert_refused(stopped, FAULT, "corrupt-identity", str(stopped.data / "identity"))


def test_a_data_directory_that_is_a_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    result = dwd("serve", "--json", "--data", tmp_path / "file")
    assert result.code in {REFUSED, FAULT}
    assert "error" in result.out


def test_fsck_without_a_volume_is_refused_and_creates_nothing(tmp_path: Path) -> None:
    """A mistyped directory is a configuration error, not corruption that calls for recovery."""
    result = dwd("fsck", "--data", tmp_path / "typo", "--json")
    assert (result.code, result.error["code"]) == (REFUSED, "bad-config")
    assert not (tmp_path / "typo").exists()
    (tmp_path / "empty").mkdir()
    assert dwd("fsck", "--data", tmp_path / "empty", "--json").code == REFUSED
    assert not list((tmp_path / "empty").iterdir())


def test_fsck_works_without_a_daemon(stopped: Daemon) -> None:
    """Fsck locks the data directory meanwhile, and gives the same report."""
    result = stopped.fsck()
    assert result.code == 0, result
    assert '"inodes":31' in result.out
    assert_still_works(stopped)


@pytest.mark.long
@pytest.mark.parametrize("part", ["wal", "store"])
def test_metadata_of_another_volume_is_refused(
    part: str, stopped: Daemon, make_daemon: MakeDaemon, tmp_path: Path
) -> None:
    """This happens when the wrong backup is restored. With the right metadata back, all data is intact."""
    other = make_daemon(data=tmp_path / "other").start()
    other.stop()
    (stopped.data / part).rename(tmp_path / "own")
    (other.data / part).rename(stopped.data / part)
    assert_refused(stopped, REFUSED, "volume-mismatch", "volume")
    shutil.rmtree(stopped.data / part)
    (tmp_path / "own").rename(stopped.data / part)
    assert_still_works(stopped)
