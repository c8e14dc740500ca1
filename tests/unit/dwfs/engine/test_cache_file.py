"""Whatever happens to a cache file, it returns the right data or none."""

import random

import pytest

from dwd.model.units import MIB
from dwfs.engine.cache_file import NONCE_BYTES, CacheFile

_KEY, _NAME = bytes(32), bytes(16)


def _reopened(directory, size=MIB):
    file = CacheFile(directory, b"volume", "/mnt", size)
    file.unlock()
    return file, file.index()


def test_lost_and_damaged_sectors_cause_only_misses(tmp_path):
    rng, outcomes = random.Random(1), set()
    content = memoryview(rng.randbytes(MIB // 2))
    for _ in range(40):
        file, index = _reopened(tmp_path)
        (path,) = tmp_path.iterdir()
        before = path.read_bytes()
        for _ in range(12):
            start = rng.randrange(len(content))
            data = content[start : start + rng.randrange(1, 200_000)]
            pieces = index.find(_NAME, start, start + len(data))
            found = pieces and file.read(_KEY, pieces, start, start + len(data))
            assert found is None or bytes(found) == bytes(data)
            outcomes.add((pieces is None, found is None))
            if found is None:
                file.write([(index.allocate(_NAME, start, len(data), rng.randbytes(NONCE_BYTES)), _KEY, data)])
        raw = bytearray(path.read_bytes())
        assert len(raw) <= MIB
        for at in (rng.randrange(4096, 8192, 512), rng.randrange(0, len(raw) - 512, 512)):
            raw[at : at + 512] = rng.choice((before[at : at + 512].ljust(512), rng.randbytes(512)))
        path.write_bytes(raw)
    assert len(outcomes) == 3


def test_another_key_or_size_finds_nothing(tmp_path):
    file, index = _reopened(tmp_path)
    file.write([(piece := index.allocate(_NAME, 0, 1, bytes(NONCE_BYTES)), _KEY, memoryview(b"x"))])
    assert file.read(b"k" * 32, [piece], 0, 1) is None
    assert [_reopened(tmp_path, size)[1].data_bytes for size in (MIB, 2 * MIB)] == [1, 0]


def test_a_link_in_place_of_the_file_is_refused(tmp_path):
    _reopened(tmp_path)
    (path,) = tmp_path.iterdir()
    path.symlink_to(path.rename(tmp_path / "other"))
    with pytest.raises(OSError, match="symbolic links"):
        _reopened(tmp_path)
