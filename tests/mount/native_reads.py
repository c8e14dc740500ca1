"""Reads that bypass the kernel's cache, and the count of those that ran no Python handler."""

import mmap
import os
import random
from contextlib import contextmanager

from dwfs.cli.diagnostics_client import located, query_mount
from tests.mount.volume import wait_until


def read_counts(top):
    """Return how many READ requests a mount has answered, and how many of them in native threads."""
    report = query_mount(located(str(top))[0])
    total = sum(sum(times.counts) for times in report.operations if times.operation == "read")
    return total, report.counters.native_reads


@contextmanager
def uncached(path, flags=os.O_RDONLY):
    """Yield a function like pread, each call of which is a READ request."""
    descriptor = os.open(path, flags | os.O_DIRECT)
    try:
        with mmap.mmap(-1, 1 << 20) as buffer:
            yield lambda offset, length: buffer[: os.preadv(descriptor, [memoryview(buffer)[:length]], offset)]
    finally:
        os.close(descriptor)


def until_native(top, pread, offset=0):
    """Repeat a read until the mount has a lease and a map for it."""
    before = read_counts(top)[1]
    wait_until(
        lambda: all(pread(offset, 128 << 10) for _ in range(10)) and read_counts(top)[1] > before, "a native read"
    )


def until_mapped(top, pread, length):
    """Read a file until its map has no gap. The first map omits a node that has only just connected."""

    def python_reads():
        total, native = read_counts(top)
        return total - native

    def is_mapped():
        before = python_reads()
        return all(pread(offset, 128 << 10) for offset in range(0, length, 512 << 10)) and python_reads() == before

    wait_until(is_mapped, "a map of the whole file")


def native_share(top, name, content):
    """Read a leased file as a stream and at random, and return the share of the requests that ran no Python."""
    rng = random.Random(1)
    with uncached(top / name) as pread:
        until_mapped(top, pread, len(content))
    before = read_counts(top)
    with (top / name).open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert file.read() == content
        with uncached(top / name) as pread:
            for offset in (rng.randrange(len(content)) for _ in range(1000)):
                assert pread(offset, 4096) == content[offset : offset + 4096]
    wait_until(lambda: read_counts(top)[0] > before[0] + 1000, "the mount has counted the reads")
    total, native = read_counts(top)
    return (native - before[1]) / (total - before[0])
