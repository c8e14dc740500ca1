"""Corrupt shard files are detected and repaired, and corrupt data is never served."""

import hashlib
import os
import random
from pathlib import Path

import pytest

from tests.harness.sizes import sampled, size
from tests.mount.bricks import make_files, mismatched_files, shard_files, wait_until_protected
from tests.mount.volume import Volume

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_FLIPS = size(100, 1000)
_SEGMENTS = size(15, 50)


def _flip(path: Path, rng: random.Random) -> None:
    size = path.stat().st_size
    offset = rng.choice((rng.randrange(4096), rng.randrange(size)))  # header and checksums, or anywhere
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 1 << rng.randrange(8)]))


def _at_most_two_per_segment(files: list[Path], rng: random.Random) -> list[Path]:
    """Choose at most m = 2 shards of each segment. A shard's file name begins with its segment id."""
    rng.shuffle(files)
    chosen: list[Path] = []
    by_segment: dict[str, int] = {}
    for path in files:
        segment = path.name[:16]
        if by_segment.get(segment, 0) < 2:
            by_segment[segment] = by_segment.get(segment, 0) + 1
            chosen.append(path)
    return chosen


def test_flipped_bits_are_repaired_and_never_served(volume: Volume) -> None:
    """A read or a scrub finds each flip. Each shard gets only one, so that no flip hides another."""
    rng = random.Random(4)
    files = make_files(volume.path, 4, 8) | _make_single_segment_files(volume.path, rng)
    volume.remount()
    flipped = 0
    while flipped < _FLIPS:
        originals = {path: path.read_bytes() for path in _at_most_two_per_segment(shard_files(volume), rng)}
        for path in originals:
            _flip(path, rng)
        flipped += len(originals)
        if rng.random() < 0.5:
            assert mismatched_files(files) == []
        volume.request("scrub start", "--wait", check=False)
        wait_until_protected(volume)
        report = volume.request("fsck", check=False)
        assert report["findings_total"] == 0, report
        assert [path for path, image in originals.items() if path.read_bytes() != image] == []
    assert mismatched_files(files) == []


def _make_single_segment_files(directory: Path, rng: random.Random) -> dict[Path, str]:
    made = {}
    for number in range(_SEGMENTS):
        path, content = directory / f"synced{number}", rng.randbytes(300_000)
        with path.open("wb", buffering=0) as file:
            file.write(content)
            os.fsync(file.fileno())
        made[path] = hashlib.sha256(content).hexdigest()
    return made


@pytest.mark.long
@pytest.mark.parametrize("length", sampled([0, 100, 4096, 5000], 3))
def test_truncated_shards_are_repaired(length: int, volume: Volume) -> None:
    """Shards are truncated to zero, within the header, at its end, and within the first block."""
    files = make_files(volume.path, 5, 8)
    volume.remount()
    for path in _at_most_two_per_segment(shard_files(volume), random.Random(length)):
        if path.stat().st_size > length:
            with path.open("r+b") as file:
                file.truncate(length)
    assert mismatched_files(files) == []
    volume.request("scrub start", "--wait", check=False)
    wait_until_protected(volume)
    volume.assert_fsck_clean()
    assert mismatched_files(files) == []
