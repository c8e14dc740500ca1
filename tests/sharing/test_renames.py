"""Renames across mounts: one of two racing renames succeeds, and no call fails with ESTALE."""

import ctypes
import errno
import os
import random
import shutil
import stat
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from dwfs.mounts import log_directory
from tests.cluster.remote_mounts import add_user
from tests.mount.volume import dwfs, run, wait_until
from tests.sharing.conftest import Deployment, long_on_a_cluster

pytestmark = [pytest.mark.mount]

AT_FDCWD, RENAME_NOREPLACE, RENAME_EXCHANGE = -100, 1, 2
JOBS = 24
STAGES = ("a", "b", "c")
LIBC = ctypes.CDLL(None, use_errno=True)


@pytest.fixture(scope="module", params=["node", *map(long_on_a_cluster, ("cluster", "client-only", "hidden-callers"))])
def deployment(request, tmp_path_factory):
    """With hidden callers, each mount has its own PID namespace, so it cannot read the system call of a request."""
    if request.param == "node":
        node = request.getfixturevalue("shared")
        yield Deployment((node.path, node.mount(at="second")), node, node.daemon())
        return
    cluster = request.getfixturevalue("shared_clusters")()
    cluster.begin(*((3,) if request.param == "cluster" else (1, "--protection", "Replica2")))
    machine = cluster.machines[-1]
    if request.param == "cluster":
        yield Deployment((machine.mount(), cluster.machines[1].mount()), machine, machine.pid)
        return
    paths = tmp_path_factory.mktemp("first"), tmp_path_factory.mktemp("second")
    with ExitStack() as stack:
        for path in paths:
            if request.param == "client-only":
                stack.enter_context(client_only_mount(machine, path))
            else:
                stack.enter_context(mount_in_pid_namespace(machine, path))
        yield Deployment(paths, machine, machine.pid)


@contextmanager
def client_only_mount(machine, path):
    dwfs("mount", "--server", machine.address, "--token", add_user(machine, path.name)["token"], path)
    try:
        yield
    finally:
        dwfs("umount", "--lazy", path)
        shutil.rmtree(log_directory(path))


@contextmanager
def mount_in_pid_namespace(machine, path):
    command = (sys.executable, "-m", "dwfs", "mount", "--foreground", "--data", machine.data, path)
    with subprocess.Popen(("unshare", "--pid", "--kill-child", *command)) as process:
        try:
            wait_until(path.is_mount, "the volume is mounted")
            yield
        finally:
            run("umount", "--lazy", path, check=False)
            process.kill()


@pytest.fixture
def hides_callers(request):
    return request.node.callspec.params["deployment"] == "hidden-callers"


def renameat2(source, target, flags=0, source_fd=AT_FDCWD, target_fd=AT_FDCWD):
    if LIBC.renameat2(source_fd, os.fsencode(source), target_fd, os.fsencode(target), flags):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(source))


def outcome(function, *arguments):
    try:
        function(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]
    return "ok"


@contextmanager
def descriptor_of(path, flags=os.O_RDONLY):
    descriptor = os.open(path, flags)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def make_directories(root, *names):
    for name in names:
        (root / name).mkdir(parents=True)


@pytest.mark.long
@pytest.mark.parametrize("flags", [0, RENAME_NOREPLACE], ids=["replace", "noreplace"])
@pytest.mark.parametrize("target_directory", ["new", "cur"])
def test_only_one_of_several_racing_renames_succeeds(two_mounts, hides_callers, target_directory, flags):
    make_directories(two_mounts[0], "new", "cur", "links")
    for job in range(JOBS):
        path = two_mounts[0] / f"new/{job}"
        (path.touch if job % 3 else path.mkdir)()
        if job % 3 == 2:
            os.link(path, two_mounts[0] / f"links/{job}")
    barrier = threading.Barrier(4, timeout=30)

    def claim(root):
        outcomes = []
        with descriptor_of(root / "new") as source, descriptor_of(root / target_directory) as target:
            for job in range(JOBS):
                barrier.wait()
                time.sleep(random.random() * 0.002)
                outcomes.append(outcome(renameat2, str(job), f"{job}.claimed", flags, source, target))
        return outcomes

    with ThreadPoolExecutor(4) as pool:
        results = list(zip(*pool.map(claim, two_mounts * 2), strict=True))
    failures = {"ENOENT", "EEXIST"} if flags and hides_callers else {"ENOENT"}
    assert [result for result in results if result.count("ok") != 1 or set(result) - failures != {"ok"}] == []


@pytest.mark.long
@pytest.mark.parametrize("kind", ["onward", "back", "name-reused", "listed", "exchange"])
def test_a_directory_in_use_can_be_renamed_after_another_mount_has_moved_it(two_mounts, kind):
    first, second = two_mounts
    make_directories(first, "queue/job", "queue/other", "running", "done")
    target = "queue/job" if kind == "back" else "done/job"
    with (first / "queue/job/log").open("w"), descriptor_of(first / "queue/other"):
        (second / "queue/job").rename(second / "running/job")
        if kind == "name-reused":
            (second / "queue/job").mkdir()
        if kind == "listed":
            assert os.listdir(first / "running") == ["job"]
            (second / "running/job").rename(second / "queue/job")
            (first / "queue/job").rename(first / target)
        elif kind == "exchange":
            (second / "queue/other").rename(second / target)
            renameat2(first / "running/job", first / target, RENAME_EXCHANGE)
        else:
            (first / "running/job").rename(first / target)
        assert os.listdir(second / target) == os.listdir(first / target) == ["log"]
        assert (first / target).stat().st_ino == (second / target).stat().st_ino


@pytest.mark.long
def test_a_moved_directory_can_be_opened_while_other_threads_hold_the_rename_lock(two_mounts):
    first, second = two_mounts
    make_directories(first, "0/job", "1", "left/0", "left/1", "right")
    stopped = threading.Event()

    def rename_until_stopped(name):
        while not stopped.is_set():
            (first / "left" / name).rename(first / "right" / name)
            (first / "right" / name).rename(first / "left" / name)

    with descriptor_of(first / "0/job") as job, ThreadPoolExecutor(2) as pool:
        renames = pool.map(rename_until_stopped, "01")
        try:
            for source, target in ("01", "10") * 3:
                (second / source / "job").rename(second / target / "job")
                with descriptor_of(first / target / "job") as moved:
                    assert os.path.sameopenfile(job, moved)
        finally:
            stopped.set()
        list(renames)


def test_a_rename_in_a_moved_directory_is_visible_through_an_earlier_descriptor(two_mounts):
    first, second = two_mounts
    make_directories(first, "queue/job", "running")
    (first / "queue/job/old").touch()
    with descriptor_of(first / "queue/job") as job:
        (second / "queue/job").rename(second / "running/job")
        for _ in range(20):  # until it is cached
            number = os.stat("old", dir_fd=job).st_ino
        (first / "running/job/old").rename(first / "running/job/new")
        assert not os.access("old", os.F_OK, dir_fd=job)
        assert os.stat("new", dir_fd=job).st_ino == number


@pytest.mark.long
def test_a_lookup_of_the_new_name_updates_the_path_of_an_open_directory(two_mounts):
    first, second = two_mounts
    make_directories(first, "queue/job", "running", "done")
    with descriptor_of(first / "queue/job") as job:
        (second / "queue/job").rename(second / "running/job")
        (first / "running/job").rename(first / "done/job")
        for _ in range(2):
            (first / "done/job").stat()
        assert Path(f"/proc/self/fd/{job}").readlink() == first / "done/job"


@pytest.mark.long
def test_a_directory_can_be_found_below_its_former_child(two_mounts):
    first, second = two_mounts
    make_directories(first, "outer/inner")
    with descriptor_of(first / "outer/inner") as inner:
        (second / "outer/inner").rename(second / "inner")
        (second / "outer").rename(second / "inner/outer")
        assert os.stat("outer", dir_fd=inner).st_ino == (second / "inner/outer").stat().st_ino
        with descriptor_of(f"/proc/self/fd/{inner}/outer") as outer:
            assert os.fstatvfs(outer).f_blocks > 0


def test_a_renamed_file_is_opened_as_the_same_file(two_mounts):
    first, second = two_mounts
    (first / "old").write_text("data")
    with descriptor_of(first) as directory, descriptor_of(first / "old") as earlier:
        (second / "old").rename(second / "new")
        later = os.open("new", os.O_RDONLY, dir_fd=directory)
        try:
            assert os.read(later, 10) == b"data"
            assert os.path.sameopenfile(earlier, later)
            (first / "new").rename(first / "newer")  # the kernel renames the entry of the real node
            assert Path(f"/proc/self/fd/{later}").readlink() == first / "newer"
        finally:
            os.close(later)


@pytest.mark.long
def test_a_rename_between_two_links_of_a_file_keeps_both(two_mounts):
    first, second = two_mounts
    (first / "first").touch()
    os.link(second / "first", second / "second")
    (first / "first").rename(first / "second")
    assert outcome(renameat2, first / "first", first / "second", RENAME_NOREPLACE) == "EEXIST"
    assert sorted(os.listdir(second)) == ["first", "second"]
    assert (first / "first").stat().st_nlink == 2


@pytest.mark.long
def test_no_call_fails_with_estale_while_another_mount_replaces_the_target(two_mounts):
    first, second = two_mounts
    (second / "file").touch()
    (second / "directory").mkdir()
    deadline = time.monotonic() + 1

    def replace():
        while time.monotonic() < deadline:
            (second / "new").write_text("data")
            (second / "new").rename(second / "file")
            (second / "new").mkdir()
            (second / "new").rename(second / "directory")

    def use(call, name):
        outcomes = Counter()
        while time.monotonic() < deadline or not outcomes:
            outcomes[call.__name__, name, outcome(call, first / name)] += 1
        return outcomes

    with ThreadPoolExecutor(5) as pool:
        replacing = pool.submit(replace)
        calls, names = (os.stat, Path.read_bytes, os.stat, os.listdir), ("file", "file", "directory", "directory")
        outcomes = sum(pool.map(use, calls, names), Counter())
        replacing.result()
    assert {key[-1] for key in outcomes} == {"ok"}


def rename(path):
    path.rename(path.parent.with_name(random.choice(STAGES)) / path.name)


def noreplace(path):
    renameat2(path, path.parent.with_name(random.choice(STAGES)) / path.name, RENAME_NOREPLACE)


def create(path):
    name = path / "inner" / str(threading.get_ident())
    name.touch()
    name.rename(path / name.name)


def read(path):
    with descriptor_of(path) as descriptor:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            os.listdir(descriptor)


def scan(path):
    os.listdir(path.parent)


@pytest.mark.long
def test_no_call_fails_with_estale_while_both_mounts_rename(two_mounts):
    names = ("directory0", "directory1", "file0", "file1")
    make_directories(two_mounts[0], *STAGES, "a/directory0/inner", "a/directory1/inner")
    for name in names[2:]:
        (two_mounts[0] / "a" / name).touch()
    deadline = time.monotonic() + 2

    def work(root, calls):
        outcomes = Counter()
        while time.monotonic() < deadline or outcomes.total() < 30:
            call = random.choice(calls)
            outcomes[call.__name__, outcome(call, root / random.choice(STAGES) / random.choice(names))] += 1
        return outcomes

    calls = (rename, noreplace, create, read, scan, os.stat)
    with ExitStack() as stack, ThreadPoolExecutor(4) as pool:
        for name in names:  # the kernel cannot discard an entry that is in use
            stack.enter_context(descriptor_of(two_mounts[0] / "a" / name))
        outcomes = sum(pool.map(work, (two_mounts[1], *[two_mounts[0]] * 3), ((rename,), *[calls] * 3)), Counter())
    assert outcomes["rename", "ok"]
    assert {key: count for key, count in outcomes.items() if key[1] not in {"ok", "ENOENT", "ENOTDIR", "EEXIST"}} == {}
    for root in two_mounts:
        assert sorted(name for stage in STAGES for name in os.listdir(root / stage)) == list(names)
