"""Locks, appends, coherence and namespace races between two mounts, on one node and on a cluster."""

import contextlib
import errno
import fcntl
import mmap
import os
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.harness.sizes import sampled, size
from tests.harness.time_limits import time_limit
from tests.mount.leases import until_leased
from tests.mount.volume import NOBODY, run, wait_until, wait_until_ended
from tests.sharing.conftest import always_on_a_cluster
from tests.sharing.locker import KINDS

pytestmark = [pytest.mark.mount, pytest.mark.slow]

each_kind = pytest.mark.parametrize("kind", KINDS)


def open_file(path, flags):
    return os.fdopen(os.open(path, flags | os.O_CREAT, 0o644), "rb", buffering=0)


def wait_for_waiters(deployment, count):
    def waiting():
        return sum(lock["state"] == "waiting" for lock in deployment.admin.request("lock ls")["locks"])

    wait_until(lambda: waiting() == count, f"{count} requests wait")


# Locks


@each_kind
@always_on_a_cluster
def test_an_exclusive_lock_excludes_both_mounts_until_it_is_released(deployment, two_mounts, lockers, kind):
    take, wait, release = KINDS[kind]
    holder, neighbour, remote = lockers(two_mounts[0] / "f"), lockers(two_mounts[0] / "f"), lockers(two_mounts[1] / "f")
    assert holder(take) is None
    assert (neighbour(take), remote(take)) == ("EAGAIN", "EAGAIN")
    remote.begin(wait)
    wait_for_waiters(deployment, 1)
    assert not remote.has_result()
    assert holder(release) is None
    assert remote.result() is None
    assert holder(take) == "EAGAIN"


@each_kind
def test_a_lock_is_free_as_soon_as_close_returns(two_mounts, kind):
    ofd, posix = (fcntl.F_OFD_SETLK, b"\1" + bytes(31)), (fcntl.F_SETLK, b"\1" + bytes(31))
    for iteration in range(20):
        with open_file(two_mounts[iteration % 2] / "f", os.O_RDWR) as file:
            if kind == "flock":
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            else:
                fcntl.fcntl(file, *(ofd if kind == "ofd" else posix))


def test_closing_another_descriptor_releases_only_posix_locks(two_mounts, lockers):
    holder, remote = lockers(two_mounts[0] / "f"), lockers(two_mounts[1] / "f")
    for call in ("flock(fd, LOCK_EX)", "record(F_SETLK, F_WRLCK, 0, 1)", "record(F_OFD_SETLK, F_WRLCK, 1, 1)"):
        assert holder(call) is None
    holder("os.close(reopen()), os.close(os.dup(fd))")
    assert remote("record(F_SETLK, F_WRLCK, 0, 1)") is None
    assert remote("record(F_SETLK, F_WRLCK, 1, 1)") == remote("flock(fd, LOCK_SH | LOCK_NB)") == "EAGAIN"
    holder.end()
    assert (remote("record(F_SETLKW, F_WRLCK)"), remote("flock(fd, LOCK_EX)")) == (None, None)


def test_ranges_split_and_are_reported(two_mounts, lockers):
    holder, neighbour, remote = lockers(two_mounts[0] / "f"), lockers(two_mounts[0] / "f"), lockers(two_mounts[1] / "f")
    holder("record(F_SETLK, F_WRLCK, 10, 30), record(F_SETLK, F_UNLCK, 20, 5), record(F_SETLK, F_RDLCK, 30, 0)")
    assert remote("record(F_GETLK, F_RDLCK, 0, 22)") == (fcntl.F_WRLCK, 10, 10, 0)
    assert neighbour("record(F_GETLK, F_RDLCK, 0, 22)") == (fcntl.F_WRLCK, 10, 10, holder.process.pid)
    assert remote("record(F_GETLK, F_WRLCK, 1 << 40, 1)") == (fcntl.F_RDLCK, 30, 0, 0)
    assert remote("record(F_GETLK, F_WRLCK, 20, 5)")[0] == fcntl.F_UNLCK
    assert remote("record(F_SETLK, F_RDLCK, 30, 0), record(F_SETLK, F_WRLCK, 20, 5)") == (None, None)
    assert holder("record(F_SETLK, F_WRLCK, 35, 1)") == "EAGAIN"


def test_a_signal_interrupts_a_lock_wait(deployment, two_mounts, lockers):
    holder, interrupted, killed = (lockers(two_mounts[index] / "f") for index in (0, 1, 1))
    holder("flock(fd, LOCK_EX)")
    for waiter in (interrupted, killed):
        waiter.begin("flock(fd, LOCK_EX)")
    wait_for_waiters(deployment, 2)
    interrupted.process.send_signal(signal.SIGUSR1)
    killed.end()
    assert interrupted.result() == "EINTR"
    wait_for_waiters(deployment, 0)
    holder("flock(fd, LOCK_UN)")
    assert holder("flock(fd, LOCK_EX | LOCK_NB)") is None


@pytest.mark.parametrize("second", [0, 1], ids=["one mount", "two mounts"])
def test_a_posix_deadlock_is_refused(deployment, two_mounts, lockers, second):
    first_locker, second_locker = lockers(two_mounts[0] / "f"), lockers(two_mounts[second] / "g")
    first_locker("record(F_SETLK, F_WRLCK)")
    second_locker("record(F_SETLK, F_WRLCK)")
    first_locker.begin(f"record(F_SETLKW, F_WRLCK, file=reopen('{two_mounts[0]}/g'))")
    wait_for_waiters(deployment, 1)
    assert second_locker(f"record(F_SETLKW, F_WRLCK, file=reopen('{two_mounts[second]}/f'))") in {
        "EDEADLK",
        "EDEADLOCK",
    }
    second_locker("record(F_SETLK, F_UNLCK)")
    assert first_locker.result() is None


def test_open_file_description_locks_never_report_a_deadlock(deployment, two_mounts, lockers):
    pair = lockers(two_mounts[0] / "f"), lockers(two_mounts[1] / "f")
    for index, locker in enumerate(pair):
        locker(f"record(F_OFD_SETLK, F_WRLCK, {index}, 1)")
    for index, locker in enumerate(pair):
        locker.begin(f"record(F_OFD_SETLKW, F_WRLCK, {1 - index}, 1)")
    wait_for_waiters(deployment, 2)
    pair[0].end()
    assert pair[1].result() is None


@pytest.mark.long
def test_more_waiters_than_workers_leave_the_mount_usable(deployment, two_mounts, lockers):
    holder = lockers(two_mounts[0] / "f")
    holder("flock(fd, LOCK_EX)")

    def take():
        with open_file(two_mounts[1] / "f", os.O_RDONLY) as file:
            fcntl.flock(file, fcntl.LOCK_EX)

    with ThreadPoolExecutor(120) as pool:
        try:
            waiters = [pool.submit(take) for _ in range(120)]
            wait_for_waiters(deployment, 120)
            assert os.listdir(two_mounts[1]) == ["f"]
        finally:
            holder.end()
        assert [waiter.result(60) for waiter in waiters] == [None] * 120


@pytest.mark.parametrize("access", sampled(["pwrite", "mmap", "other file"], 3))
def test_a_counter_under_a_lock_loses_no_update(two_mounts, access):
    (two_mounts[0] / "counter").write_bytes(bytes(8))
    rounds = size(40, 400)

    def count(directory):
        with contextlib.ExitStack() as stack:
            data = stack.enter_context(open_file(directory / "counter", os.O_RDWR))
            lock = stack.enter_context(open_file(directory / "lock", os.O_RDWR)) if access == "other file" else data
            mapping = stack.enter_context(mmap.mmap(data.fileno(), 8)) if access == "mmap" else None
            for _ in range(rounds):
                fcntl.flock(lock, fcntl.LOCK_EX)
                if mapping is None:
                    os.pwrite(data.fileno(), (int.from_bytes(os.pread(data.fileno(), 8, 0)) + 1).to_bytes(8), 0)
                else:
                    mapping[:] = (int.from_bytes(mapping[:]) + 1).to_bytes(8)
                fcntl.flock(lock, fcntl.LOCK_UN)

    workers = [os.fork() or _exit_after(count, directory) for directory in (*two_mounts, *two_mounts)]
    assert [os.waitpid(pid, 0)[1] for pid in workers] == [0] * 4
    assert int.from_bytes((two_mounts[1] / "counter").read_bytes()) == 4 * rounds


def _exit_after(work, *arguments):
    """Run in a forked child: a page fault holds the interpreter lock, so threads would not overlap."""
    try:
        work(*arguments)
    except BaseException:  # noqa: BLE001 - the parent checks the exit status
        os._exit(1)
    os._exit(0)


@pytest.mark.long
def test_sqlite_stays_consistent(two_mounts):
    rows = size(10, 100)
    program = (
        "import sqlite3, sys; db = sqlite3.connect(sys.argv[1], timeout=3000, isolation_level=None)\n"
        "db.execute('create table if not exists t(n)')\n"
        f"for _ in range({rows}): db.execute('insert into t select count(*) from t')"
    )
    writers = [
        subprocess.Popen([sys.executable, "-c", program, directory / "db"]) for directory in (*two_mounts, *two_mounts)
    ]
    assert [writer.wait(size(200, 3000)) for writer in writers] == [0] * 4
    with contextlib.closing(sqlite3.connect(two_mounts[0] / "db")) as database:
        assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
        assert [n for (n,) in database.execute("select n from t order by n")] == list(range(4 * rows))


def test_a_lease_holder_grants_locks_itself_and_still_excludes_others(deployment, two_mounts, lockers):
    holder, remote = lockers(two_mounts[0] / "f"), lockers(two_mounts[1] / "f")
    until_leased(deployment.daemon, lambda: holder("flock(fd, LOCK_EX), flock(fd, LOCK_UN)"))
    holder("record(F_SETLK, F_WRLCK, 0, 1)")
    assert remote("record(F_SETLK, F_WRLCK, 1, 1)") is None
    assert remote("record(F_SETLK, F_WRLCK, 0, 1)") == "EAGAIN"


def test_lock_ls_shows_holders(deployment, two_mounts, lockers):
    holder = lockers(two_mounts[1] / "f")
    holder("record(F_SETLK, F_RDLCK, 5, 10)")
    (lock,) = (
        row
        for row in deployment.admin.request("lock ls")["locks"]
        if row["inode"] == (two_mounts[0] / "f").stat().st_ino
    )
    wanted = {"kind": "fcntl", "mode": "shared", "start": 5, "length": 10, "state": "held", "pid": holder.process.pid}
    assert {key: lock[key] for key in wanted} == wanted
    assert lock["mount"] == str(deployment.mounts[1])


# Appends


def test_sendfile_includes_an_append_that_ends_at_a_page_boundary(two_mounts, tmp_path):
    """Unlike read, sendfile does not request the file's attributes first."""
    path, start = two_mounts[0] / "f", b"a" * (mmap.PAGESIZE - 2)
    (two_mounts[1] / "f").write_bytes(start)
    with (
        open_file(path, os.O_WRONLY) as writer,
        open_file(path, os.O_RDWR) as reader,
        open_file(tmp_path / "copy", os.O_WRONLY) as copy,
    ):
        fcntl.fcntl(writer, fcntl.F_SETFL, os.O_APPEND)
        os.write(writer.fileno(), b"bc")
        os.sendfile(copy.fileno(), reader.fileno(), 0, mmap.PAGESIZE)
    assert (tmp_path / "copy").read_bytes() == path.read_bytes() == start + b"bc"


def append_records(directory, tag, count, open_mode):
    records = [b"%s %d %s\n" % (tag, n, b"x" * (n * 977 % 6000 if n % 50 else 100_000)) for n in range(count)]
    flags = {"write only": os.O_WRONLY | os.O_APPEND, "read write": os.O_RDWR | os.O_APPEND}.get(open_mode, os.O_RDWR)
    with open_file(directory / "log", flags) as log:
        fcntl.fcntl(log, fcntl.F_SETFL, os.O_APPEND)
        for record in records:
            assert os.write(log.fileno(), record) == len(record)
    return records


@pytest.mark.parametrize("open_mode", sampled(["write only", "read write", "F_SETFL"], 3))
@always_on_a_cluster
def test_concurrent_appends_are_whole_and_in_order(two_mounts, open_mode):
    with ThreadPoolExecutor(2) as pool:
        written = list(pool.map(append_records, two_mounts, (b"a", b"b"), [size(100, 2000)] * 2, [open_mode] * 2))
    for directory in two_mounts:
        lines = (directory / "log").read_bytes().splitlines(keepends=True)
        assert [[line for line in lines if line.startswith(tag)] for tag in (b"a", b"b")] == written
        assert len(lines) == sum(map(len, written))


@pytest.mark.long
def test_a_close_by_another_thread_does_not_divide_a_cached_append(two_mounts):
    with ThreadPoolExecutor(2) as pool, open_file(two_mounts[0] / "log", os.O_RDWR) as log:
        writers = [
            pool.submit(append_records, directory, tag, 100, "F_SETFL")
            for directory, tag in zip(two_mounts, (b"a", b"b"), strict=True)
        ]
        while not writers[0].done():
            os.close(os.dup(log.fileno()))
    lines = set((two_mounts[1] / "log").read_bytes().splitlines(keepends=True))
    assert [record[:6] for writer in writers for record in writer.result() if record not in lines] == []


@pytest.mark.parametrize("flags", [os.O_WRONLY | os.O_APPEND, os.O_RDWR], ids=["direct", "cached"])
def test_an_append_follows_a_remote_truncate(two_mounts, flags):
    with open_file(two_mounts[0] / "log", flags) as log:
        fcntl.fcntl(log, fcntl.F_SETFL, os.O_APPEND)
        os.write(log.fileno(), b"x" * 4000)
        os.fsync(log.fileno())
        os.truncate(two_mounts[1] / "log", 1)
        os.write(log.fileno(), b"y" * 96)  # ends with its page, as the first part of a split write does
        assert (two_mounts[0] / "log").read_bytes() == b"x" + b"y" * 96
    assert (two_mounts[1] / "log").read_bytes() == b"x" + b"y" * 96


def append_to_the_end_of_a_page(log):
    os.write(log.fileno(), b"x" * 4000)
    os.fsync(log.fileno())
    fcntl.fcntl(log, fcntl.F_SETFL, os.O_APPEND)
    os.write(log.fileno(), b"y" * 96)


def test_a_cached_append_does_not_overwrite_a_later_mtime(two_mounts):
    with open_file(two_mounts[0] / "log", os.O_RDWR) as log:
        append_to_the_end_of_a_page(log)
        os.utime(log.fileno(), (1000, 1000))
    assert (two_mounts[1] / "log").stat().st_mtime == 1000


@pytest.mark.long
def test_a_terminated_mount_stores_a_cached_append(volume):
    other = volume.mount(at="second")
    log = open_file(volume.path / "log", os.O_RDWR)
    append_to_the_end_of_a_page(log)
    os.kill(volume.pid, signal.SIGTERM)
    wait_until_ended(volume.mounts.pop(0).pid)
    with contextlib.suppress(OSError):  # the mount has ended
        log.close()
    assert (other / "log").stat().st_size == 4096


def test_each_write_uses_its_own_flags(two_mounts):
    (two_mounts[0] / "f").write_bytes(b"0123456789")
    with (two_mounts[0] / "f").open("a+b", buffering=0) as file:
        with mmap.mmap(file.fileno(), 0) as mapping:
            mapping[:2] = b"AB"
        fcntl.fcntl(file, fcntl.F_SETFL, 0)
        os.pwrite(file.fileno(), b"C", 4)
    assert (two_mounts[1] / "f").read_bytes() == b"AB23C56789"


# Coherence


def test_held_descriptors_and_mappings_see_a_change_that_keeps_size_and_mtime(two_mounts):
    def put(name, byte):
        with open_file(two_mounts[0] / name, os.O_WRONLY) as file:
            os.write(file.fileno(), byte * 8192)
        os.utime(two_mounts[0] / name, (1e9, 1e9))

    put("read", b"1")
    put("mapped", b"1")
    with (  # noqa: SIM117
        open_file(two_mounts[1] / "read", os.O_RDONLY) as read,
        open_file(two_mounts[1] / "mapped", os.O_RDONLY) as mapped,
    ):
        with mmap.mmap(mapped.fileno(), 0, access=mmap.ACCESS_READ) as mapping:
            assert read.read() == mapping[:] == b"1" * 8192
            put("read", b"2")
            assert os.pread(read.fileno(), 8192, 0) == b"2" * 8192
            put("mapped", b"2")
            wait_until(lambda: mapping[:] == b"2" * 8192, "the mapping shows the new data", time_limit(10))


@pytest.mark.long
def test_readers_of_a_growing_file_get_only_written_bytes(two_mounts):
    (two_mounts[0] / "log").touch()
    writer_done, written = threading.Event(), bytearray()

    def follow():
        received = bytearray()
        with open_file(two_mounts[1] / "log", os.O_RDONLY) as log:
            while not (writer_done.is_set() and len(received) >= len(written)):
                received += log.read(65536)
                os.fstat(log.fileno())
        return received

    with ThreadPoolExecutor(4) as pool, open_file(two_mounts[0] / "log", os.O_WRONLY | os.O_APPEND) as log:
        readers = [pool.submit(follow) for _ in range(4)]
        try:
            for _ in range(size(300, 5000)):
                record = b"%0199d\n" % len(written)
                os.write(log.fileno(), record)
                os.fsync(log.fileno())
                written += record
        finally:
            writer_done.set()
    assert [reader.result().count(0) for reader in readers] == [0] * 4
    assert all(reader.result() == written for reader in readers)


@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_RDWR])
def test_a_held_reader_gets_each_remote_append_with_its_next_read(two_mounts, flags):
    (two_mounts[0] / "log").write_bytes(b"first")
    with open_file(two_mounts[1] / "log", flags) as log:
        assert log.read(4096) == b"first"
        for n in range(30):
            with (two_mounts[0] / "log").open("ab") as writer:
                writer.write(b"record %d" % n)
            assert log.read(4096) == b"record %d" % n


# Namespace races and space


@pytest.mark.long
def test_open_with_create_never_fails_while_others_create_and_unlink_the_name(two_mounts):
    def churn(directory):
        for _ in range(size(150, 2000)):
            os.close(os.open(directory / "marker", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644))
            (directory / "marker").unlink(missing_ok=True)

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(churn, (*two_mounts, *two_mounts))) == [None] * 4


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="needs a second user")
def test_a_create_that_loses_the_race_checks_permissions(deployment, two_mounts):
    for mount in deployment.mounts:
        mount.parent.chmod(0o755)
        mount.parent.parent.chmod(mount.parent.parent.stat().st_mode | 0o111)
    program = (
        "import os, sys\n"
        f"for _ in range({size(300, 3000)}):\n"
        "    try: fd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT, 0o600)\n"
        "    except PermissionError: continue\n"
        "    assert os.fstat(fd).st_uid == os.getuid(); os.close(fd); os.unlink(sys.argv[1])"
    )

    def churn(directory, user):
        argv = ("/usr/bin/python3", "-c", program, directory / "secret")
        return run(*argv, user=user, groups=(), cwd="/", timeout=size(300, 3000)).returncode

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(churn, two_mounts, (NOBODY, NOBODY - 1))) == [0, 0]


def test_xattr_create_and_replace_are_atomic(two_mounts):
    (two_mounts[0] / "f").touch()
    names, start = [f"user.{n}" for n in range(size(100, 1000))], threading.Barrier(2)

    def create(directory):
        won = []
        for name in names:
            start.wait(60)
            with contextlib.suppress(FileExistsError):
                os.setxattr(directory / "f", name, b"", os.XATTR_CREATE)
                won.append(name)
        return won

    with ThreadPoolExecutor(2) as pool:
        assert sorted(name for won in pool.map(create, two_mounts) for name in won) == sorted(names)
    with pytest.raises(OSError, check=lambda error: error.errno == errno.ENODATA):
        os.setxattr(two_mounts[1] / "f", "user.absent", b"", os.XATTR_REPLACE)


@pytest.mark.long
def test_files_deleted_through_another_mount_are_freed_unless_they_are_open(two_mounts):
    def inodes():
        space = os.statvfs(two_mounts[1])
        return space.f_files - space.f_ffree

    for n in range(40):
        (two_mounts[0] / f"{n}").write_bytes(b"data")
    with open_file(two_mounts[0] / "0", os.O_RDONLY) as held:
        before = inodes()
        for n in range(20):
            (two_mounts[1] / f"{n}").unlink()
        for n in range(20, 40):  # the first mount's kernel still caches the old name
            (two_mounts[1] / f"{n}").rename(two_mounts[1] / "renamed")
            (two_mounts[0] / "renamed").unlink()
        wait_until(lambda: inodes() <= before - 39, "the deleted files are freed", time_limit(30))
        time.sleep(0.5)
        assert held.read() == b"data"


# Fast paths


@pytest.mark.long
def test_two_mounts_fill_one_directory_and_each_name_has_one_creator(two_mounts):
    def fill(side):
        created = {}
        for number in range(150):
            name = f"both-{number}" if number % 50 == 49 else f"{side}-{number}"
            with contextlib.suppress(FileExistsError), (two_mounts[side] / name).open("x") as file:
                created[name] = f"{name} by {side}"
                file.write(created[name])
        return created

    with ThreadPoolExecutor() as pool:
        first, second = pool.map(fill, (0, 1))
    assert len(first) + len(second) == 297
    for mount in two_mounts:
        assert {path.name: path.read_text() for path in mount.iterdir()} == first | second
