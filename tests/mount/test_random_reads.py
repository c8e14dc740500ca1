"""Random reads through a mount: it prefills the page cache with the whole file, and never with stale data."""

import ctypes
import mmap
import os
import random
import threading
from pathlib import Path
from typing import Final

import pytest

from tests.harness.sizes import size
from tests.mount.volume import Volume, durably, wait_until

pytestmark = [pytest.mark.long, pytest.mark.mount]

_SIZE: Final = 8 << 20
_PAGE: Final = 4096
_ROUNDS: Final = size(12, 40)


def _drop_cached_pages(path: Path) -> None:
    """Evict this file only: dropping all caches would disturb the tests of other workers."""
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _read_at_random(path: Path, rng: random.Random, count: int) -> None:
    """Read random pages with the kernel's readahead disabled, as fio does."""
    descriptor = os.open(path, os.O_RDONLY)
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)
    for _ in range(count):
        os.pread(descriptor, _PAGE, rng.randrange(_SIZE // _PAGE) * _PAGE)
    os.close(descriptor)


def _resident_pages(path: Path) -> int:
    """Return the number of the file's pages in the page cache, according to mincore(2)."""
    libc = ctypes.CDLL(None, use_errno=True)
    with path.open("rb") as file, mmap.mmap(file.fileno(), _SIZE, mmap.MAP_PRIVATE) as mapped:
        begin = ctypes.c_char.from_buffer(mapped)
        resident = ctypes.create_string_buffer(_SIZE // _PAGE)
        assert libc.mincore(ctypes.byref(begin), ctypes.c_size_t(_SIZE), resident) == 0, ctypes.get_errno()
        del begin
    return sum(byte & 1 for byte in resident.raw)


def test_random_reads_bring_the_whole_file_into_the_page_cache(volume: Volume) -> None:
    rng = random.Random(1)
    content = rng.randbytes(_SIZE)
    path = volume.path / "file"
    path.write_bytes(content)
    volume.remount()
    _drop_cached_pages(path)
    with path.open("rb"):  # the mount fills the cache only while the file is open
        _read_at_random(path, rng, 100)
        # Storing the access time ends a fill, and further misses begin another. All the reads together bring 25%.
        misses = iter(range(400))

        def is_resident() -> bool:
            if next(misses, None) is not None:
                _read_at_random(path, rng, 1)
            return _resident_pages(path) > 0.9 * (_SIZE // _PAGE)

        wait_until(is_resident, "the file is in the page cache", 20)
    assert path.read_bytes() == content


def test_changes_during_a_page_cache_fill_are_never_hidden(volume: Volume) -> None:
    """The file is overwritten, truncated and extended between and during random reads."""
    rng = random.Random(2)
    shadow = bytearray(rng.randbytes(_SIZE))
    path = volume.path / "file"
    path.write_bytes(shadow)
    stopped = threading.Event()

    def keep_reading() -> None:
        reader_rng = random.Random(3)
        while not stopped.is_set():
            _read_at_random(path, reader_rng, 64)

    readers = [threading.Thread(target=keep_reading) for _ in range(2)]
    for reader in readers:
        reader.start()
    try:
        for step in range(_ROUNDS):
            _drop_cached_pages(path)
            _change(path, shadow, rng, step)
            for _ in range(64):
                offset = rng.randrange(_SIZE)
                with path.open("rb", buffering=0) as file:
                    assert os.pread(file.fileno(), _PAGE, offset) == shadow[offset : offset + _PAGE], (step, offset)
        assert path.read_bytes() == shadow
    finally:
        stopped.set()
        for reader in readers:
            reader.join()
    volume.remount()
    assert path.read_bytes() == shadow


def _change(path: Path, shadow: bytearray, rng: random.Random, step: int) -> None:
    """Overwrite random ranges through a descriptor, or truncate and extend the file by name."""
    if step % 4 == 3:
        length = rng.randrange(_SIZE // 2, _SIZE)
        os.truncate(path, length)
        os.truncate(path, _SIZE)
        shadow[length:] = bytes(_SIZE - length)
        return
    with path.open("r+b", buffering=0) as file:
        for _ in range(8):
            offset, data = rng.randrange(_SIZE - 70_000), rng.randbytes(rng.randrange(1, 70_000))
            file.seek(offset)
            file.write(data)
            shadow[offset : offset + len(data)] = data
        if step % 4 == 1:
            os.fsync(file.fileno())


def test_random_reads_of_a_large_file_fetch_little_more_than_they_need(volume: Volume) -> None:
    rng, length, reads = random.Random(4), 96 << 20, 60
    content = rng.randbytes(1 << 20)
    path = volume.path / "file"
    durably(path, content * (length >> 20))
    _drop_cached_pages(path)
    before = volume.request("statistics")["values"]["segments.bytes_read"]
    with path.open("r+b", buffering=0) as file:
        for offset in rng.sample(range(0, length, _PAGE), reads):
            assert os.pread(file.fileno(), _PAGE, offset) == content[offset % len(content) :][:_PAGE]
    assert reads * _PAGE <= volume.request("statistics")["values"]["segments.bytes_read"] - before < 3 * reads * _PAGE
