"""Random operations on two mounts with long-lived descriptors, compared with a local directory.

The test keeps to the sharing contract: before a file is used on one mount, the other mount publishes its changes with
fsync, close, msync or unlock, and a mapping is used only after a lock was taken. Set DWFS_TEST_SHARING_SEED to repeat
a run.
"""

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import random
import struct
import time

import attrs
import pytest

from tests.harness.sizes import size

pytestmark = [pytest.mark.mount, pytest.mark.slow]

PAGE = mmap.PAGESIZE
NAMES = ("a", "b", "c")
DESCRIPTORS_MAX = 12
MODES = (os.O_RDONLY, os.O_WRONLY, os.O_RDWR, os.O_RDWR, os.O_WRONLY | os.O_APPEND, os.O_RDWR | os.O_APPEND)
EXTRAS = (0, 0, 0, os.O_CREAT, os.O_CREAT, os.O_CREAT, os.O_CREAT | os.O_EXCL, os.O_TRUNC, os.O_SYNC)
KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 0x01, 0x02, 0x10
SPARE_BYTE = 1 << 40  # no random lock covers it
WEIGHTS = {
    "open": 8, "close": 4, "write": 14, "read": 14, "stat": 6, "truncate": 4, "allocate": 5, "seek_data": 3,
    "map_write": 5, "map_read": 5, "flock": 5, "lock_range": 6, "rename": 2, "link": 2, "unlink": 2, "check_path": 4,
    "pause": 0.3,
}  # fmt: skip

libc = ctypes.CDLL(None, use_errno=True)
libc.fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)


def fallocate(fd, mode, offset, length):
    if libc.fallocate(fd, mode, offset, length):
        raise OSError(ctypes.get_errno(), "fallocate")


def lock_range(fd, kind, start, length):
    fcntl.fcntl(fd, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", kind, os.SEEK_SET, start, length, 0))


def outcome(call, argument):
    try:
        return call(argument)
    except OSError as error:
        return errno.errorcode[error.errno]


def summary(status):
    return status.st_size, status.st_nlink, status.st_mode


def assert_same(found, expected):
    if found == expected:
        return
    if isinstance(found, bytes) and isinstance(expected, bytes):
        wrong = [
            offset
            for offset, (actual_byte, expected_byte) in enumerate(zip(found, expected, strict=False))
            if actual_byte != expected_byte
        ]
        where = f"; bytes {wrong[0]} to {wrong[-1]} differ, starting with {found[wrong[0] :][:8]!r}" if wrong else ""
        raise AssertionError(f"read {len(found)} bytes, expected {len(expected)}{where}")  # noqa: TRY004 - a mismatch
    raise AssertionError(f"got {found!r:.200}, expected {expected!r:.200}")


@attrs.define(eq=False)
class OpenFile:
    """A file that is open on one mount and in the local directory."""

    mount: int
    file: int  # the local inode number
    flags: int
    fd: int
    local: int
    maps: tuple = ()  # on the mount, then local

    def __str__(self):
        return f"fd {self.fd} (mount {self.mount}, file {self.file}, flags {self.flags:#o})"

    def unmap(self):
        for mapping in self.maps:
            mapping.close()
        self.maps = ()

    def close(self):
        self.unmap()
        os.close(self.local)
        os.close(self.fd)


class Run:
    """One random history. Each method named in WEIGHTS performs one operation on both sides."""

    def __init__(self, mounts, local, seed):
        self.mounts, self.local, self.rng = mounts, local, random.Random(seed)
        self.opened, self.log = [], []
        self.unpublished = {}  # descriptor -> whether it has written through its mapping

    def step(self):
        (name,) = self.rng.choices(list(WEIGHTS), list(WEIGHTS.values())) if self.opened else ("open",)
        getattr(self, name)()

    def pick(self):
        descriptor = self.rng.choice(self.opened)
        self.publish(descriptor.mount, descriptor.file)
        return descriptor

    def pick_name(self):
        mount, name = self.rng.randrange(len(self.mounts)), self.rng.choice(NAMES)
        with contextlib.suppress(FileNotFoundError):
            self.publish(mount, (self.local / name).stat().st_ino)
        return mount, name

    def publish(self, mount, file):
        """Make the other mounts' changes to a file visible on `mount`."""
        for descriptor in [
            descriptor for descriptor in self.unpublished if descriptor.file == file and descriptor.mount != mount
        ]:
            is_mapped = self.unpublished.pop(descriptor)
            method = self.rng.choice(
                ("fsync", "msync") if is_mapped and descriptor.maps else ("fsync", "close", "unlock")
            )
            self.log.append(f"{descriptor}: publish by {method}")
            if method == "msync":
                descriptor.maps[0].flush()
            elif method == "close":
                os.close(os.dup(descriptor.fd))
            elif method == "unlock":
                self.cycle_lock(descriptor)
            else:
                os.fsync(descriptor.fd)

    def cycle_lock(self, descriptor):
        kind = fcntl.F_RDLCK if descriptor.flags & os.O_ACCMODE == os.O_RDONLY else fcntl.F_WRLCK
        lock_range(descriptor.fd, kind, SPARE_BYTE, 1)
        lock_range(descriptor.fd, fcntl.F_UNLCK, SPARE_BYTE, 1)

    def on_descriptor(self, descriptor, description, call, *, changes=False):
        self.log.append(f"{descriptor}: {description}")
        expected = outcome(call, descriptor.local)
        assert_same(outcome(call, descriptor.fd), expected)
        if isinstance(expected, str):
            self.log[-1] += f" -> {expected}"
        elif changes:
            self.unpublished.setdefault(descriptor, False)

    def on_directory(self, mount, description, call):
        self.log.append(f"mount {mount}: {description}")
        assert_same(outcome(call, self.mounts[mount]), outcome(call, self.local))

    def offset(self, descriptor):
        end = os.fstat(descriptor.local).st_size
        draw = self.rng.randrange
        return self.rng.choice((0, end, draw(end + 1), draw(end + 1), draw(8) * PAGE, draw(40 * PAGE)))

    def length(self, offset):
        page_remainder, draw = PAGE - offset % PAGE, self.rng.randrange
        return self.rng.choice(
            (
                draw(1, 100),
                page_remainder,
                page_remainder + 1,
                page_remainder + PAGE,
                draw(1, 3 * PAGE),
                draw(1, 40 * PAGE),
            )
        )

    def open(self):
        if len(self.opened) == DESCRIPTORS_MAX:
            self.close()
        mount, name = self.pick_name()
        flags = self.rng.choice(MODES) | self.rng.choice(EXTRAS)
        self.log.append(f"mount {mount}: open {name} {flags:#o}")
        fd, local = (
            outcome(lambda path: os.open(path, flags, 0o644), root / name) for root in (self.mounts[mount], self.local)
        )
        if isinstance(fd, int) and isinstance(local, int):
            self.opened.append(opened := OpenFile(mount, os.fstat(local).st_ino, flags, fd, local))
            self.log[-1] += f" -> {opened}"
            if flags & (os.O_TRUNC | os.O_CREAT):
                self.unpublished[opened] = False
        else:
            if isinstance(fd, int):
                os.close(fd)
            assert_same(fd, local)

    def close(self):
        descriptor = self.opened.pop(self.rng.randrange(len(self.opened)))
        self.log.append(f"{descriptor}: close")
        if self.unpublished.pop(descriptor, False) and descriptor.maps:
            descriptor.maps[0].flush()
        descriptor.close()

    def write(self):
        descriptor = self.pick()
        appends = descriptor.flags & os.O_APPEND
        offset = os.fstat(descriptor.local).st_size if appends else self.offset(descriptor)
        data = self.rng.randbytes(self.length(offset))
        call = (lambda fd: os.write(fd, data)) if appends else (lambda fd: os.pwrite(fd, data, offset))
        self.on_descriptor(
            descriptor, f"{'append' if appends else 'write'} {len(data)} at {offset}", call, changes=True
        )

    def read(self):
        descriptor = self.pick()
        offset = self.offset(descriptor)
        length = self.length(offset)
        self.on_descriptor(descriptor, f"read {length} at {offset}", lambda fd: os.pread(fd, length, offset))

    def stat(self):
        self.on_descriptor(self.pick(), "fstat", lambda fd: summary(os.fstat(fd)))

    def truncate(self):
        descriptor = self.pick()
        end = self.offset(descriptor)
        self.on_descriptor(descriptor, f"truncate to {end}", lambda fd: os.ftruncate(fd, end), changes=True)

    def allocate(self):
        descriptor = self.pick()
        mode = self.rng.choice((0, PUNCH_HOLE | KEEP_SIZE, ZERO_RANGE, ZERO_RANGE | KEEP_SIZE))
        offset = self.offset(descriptor)
        length = self.length(offset)

        def call(fd):
            if fd == descriptor.local and mode & ZERO_RANGE:  # tmpfs cannot zero a range
                fallocate(fd, PUNCH_HOLE | KEEP_SIZE, offset, length)
                fallocate(fd, mode & KEEP_SIZE, offset, length)
            else:
                fallocate(fd, mode, offset, length)

        self.on_descriptor(descriptor, f"fallocate {mode:#x}, {length} at {offset}", call, changes=True)

    def seek_data(self):
        descriptor = self.pick()
        offset = self.offset(descriptor)
        self.log.append(f"{descriptor}: seek data from {offset}")
        with open(f"/proc/self/fd/{descriptor.local}", "rb") as file:
            content = file.read()
        found = outcome(lambda fd: os.lseek(fd, offset, os.SEEK_DATA), descriptor.fd)
        assert found == "ENXIO" or offset <= found < len(content)
        assert not any(content[offset : None if found == "ENXIO" else found]), f"data reported as a hole: {found}"

    def mapped(self):
        """Return a descriptor with an up-to-date mapping and a range within the file, or None."""
        descriptor = self.pick()
        end = os.fstat(descriptor.local).st_size
        if not end or descriptor.flags & os.O_ACCMODE == os.O_WRONLY:
            return None
        self.log.append(f"{descriptor}: lock and unlock")
        self.cycle_lock(descriptor)
        assert os.fstat(descriptor.fd).st_size == end  # the kernel learns of remote growth only from attributes
        if not descriptor.maps:
            self.log.append(f"{descriptor}: map {end}")
            access = mmap.ACCESS_WRITE if descriptor.flags & os.O_RDWR else mmap.ACCESS_READ
            descriptor.maps = tuple(mmap.mmap(fd, end, access=access) for fd in (descriptor.fd, descriptor.local))
        end = min(end, len(descriptor.maps[0]))
        start = self.rng.randrange(end)
        return descriptor, start, min(end, start + self.length(start))

    def map_write(self):
        if (region := self.mapped()) and region[0].flags & os.O_RDWR:
            descriptor, start, end = region
            self.log.append(f"{descriptor}: store {end - start} at {start}")
            data = self.rng.randbytes(end - start)
            for mapping in descriptor.maps:
                store_through_kernel(data, mapping, start)
            self.unpublished[descriptor] = True

    def map_read(self):
        if region := self.mapped():
            descriptor, start, end = region
            self.log.append(f"{descriptor}: load {end - start} at {start}")
            assert_same(*(load_through_kernel(mapping, start, end) for mapping in descriptor.maps))

    def flock(self):
        kind = self.rng.choice((fcntl.LOCK_SH, fcntl.LOCK_EX, fcntl.LOCK_UN))
        self.on_descriptor(self.pick(), f"flock {kind}", lambda fd: fcntl.flock(fd, kind | fcntl.LOCK_NB))

    def lock_range(self):
        kind = self.rng.choice((fcntl.F_RDLCK, fcntl.F_WRLCK, fcntl.F_UNLCK))
        start, length = self.rng.randrange(20), self.rng.randrange(1, 10)
        description = f"OFD lock {kind}, {length} at {start}"
        self.on_descriptor(self.pick(), description, lambda fd: lock_range(fd, kind, start, length))

    def rename(self):
        (mount, old), new = self.pick_name(), self.rng.choice(NAMES)
        self.on_directory(mount, f"rename {old} {new}", lambda root: os.rename(root / old, root / new))

    def link(self):
        (mount, old), new = self.pick_name(), self.rng.choice(NAMES)
        self.on_directory(mount, f"link {old} {new}", lambda root: os.link(root / old, root / new))

    def unlink(self):
        mount, name = self.pick_name()
        self.on_directory(mount, f"unlink {name}", lambda root: (root / name).unlink())

    def check_path(self):
        mount, name = self.pick_name()
        self.on_directory(mount, f"stat {name}", lambda root: summary((root / name).stat()))
        self.on_directory(mount, f"read all of {name}", lambda root: (root / name).read_bytes())

    def pause(self):
        self.log.append("pause")
        time.sleep(0.3)

    def finish(self):
        while self.opened:
            self.close()
        for mount in range(len(self.mounts)):
            self.on_directory(mount, "list", lambda root: sorted(path.name for path in root.iterdir()))
            for name in NAMES:
                self.on_directory(mount, f"stat {name}", lambda root, name=name: summary((root / name).stat()))
                self.on_directory(mount, f"read all of {name}", lambda root, name=name: (root / name).read_bytes())


def store_through_kernel(data, mapping, start):
    """Store into a mapping by a system call, so that a fault is EFAULT and not a SIGBUS that ends the test run."""
    with open(os.memfd_create("store"), "r+b", buffering=0) as file, memoryview(mapping) as view:
        file.write(data)
        assert os.preadv(file.fileno(), [view[start : start + len(data)]], 0) == len(data)


def load_through_kernel(mapping, start, end):
    with open(os.memfd_create("load"), "r+b", buffering=0) as file, memoryview(mapping) as view:
        return os.pread(file.fileno(), file.write(view[start:end]), 0)


@pytest.mark.long
def test_random_operations_match_a_local_directory(two_mounts, tmp_path):
    seed = int(os.environ.get("DWFS_TEST_SHARING_SEED", "1"))
    run = Run(two_mounts, tmp_path, seed)
    try:
        for _ in range(size(500, 10_000, "DWFS_TEST_SHARING_STEPS")):
            run.step()
        run.finish()
    except Exception as error:
        error.add_note(
            "\n".join((f"DWFS_TEST_SHARING_SEED={seed}; last of {len(run.log)} operations:", *run.log[-60:]))
        )
        raise
    finally:
        for descriptor in run.opened:
            with contextlib.suppress(OSError, BufferError):
                descriptor.close()


def test_seek_data_finds_a_store_through_a_mapping(two_mounts):
    with (two_mounts[0] / "file").open("w+b", buffering=0) as file:
        file.truncate(8 * PAGE)
        with mmap.mmap(file.fileno(), 0) as mapping:
            store_through_kernel(b"x", mapping, 2 * PAGE)
            assert os.lseek(file.fileno(), 0, os.SEEK_DATA) <= 2 * PAGE


def test_a_mapping_reaches_remote_growth_after_a_lock_and_fstat(two_mounts):
    with (two_mounts[0] / "file").open("w+b", buffering=0) as file:
        file.truncate(4 * PAGE)
        with mmap.mmap(file.fileno(), 0) as mapping:
            file.truncate(PAGE)
            os.fsync(file.fileno())
            assert load_through_kernel(mapping, 0, 1) == b"\0"
            (two_mounts[1] / "file").write_bytes(b"x" * 4 * PAGE)
            fcntl.flock(file, fcntl.LOCK_SH)
            assert os.fstat(file.fileno()).st_size == 4 * PAGE
            assert load_through_kernel(mapping, 3 * PAGE, 3 * PAGE + 1) == b"x"
