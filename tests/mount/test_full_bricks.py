"""Full bricks can still be repaired, and regain space when files are removed."""

import os
from collections.abc import Callable

import pytest

from tests.harness.idleness import wait_until_idle
from tests.mount.bricks import BRICKS, make_files, mismatched_files
from tests.mount.volume import Volume, run, wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.mount,
    pytest.mark.slow,
    pytest.mark.skipif(os.getuid() != 0, reason="mounting a tmpfs requires root"),
]

_BRICK_MIB = 64


@pytest.fixture(name="small")
def mount_small(volumes: Callable[[], Volume]) -> Volume:
    """A volume with six bricks, each on its own 64 MiB device."""
    volume = volumes()
    arguments: list[str] = []
    for number in range(BRICKS):
        path = volume.root / f"disk{number}"
        path.mkdir()
        run("mount", "-t", "tmpfs", "-o", f"size={_BRICK_MIB}m,mode=700", "dwfs-test", path)
        volume.devices.append(path)
        arguments += ["--brick", str(path)]
    volume.mount(*arguments)
    return volume


def test_a_full_volume_heals_and_can_be_emptied(small: Volume) -> None:
    """After ENOSPC a ninth of the shards is deleted. They are rebuilt in the reserved space, and rm still works."""
    files = make_files(small.path, 6, 40)
    done = run("dd", "if=/dev/urandom", f"of={small.path / 'large'}", "bs=1M", "count=2000", "conv=fsync", check=False)
    assert "No space left on device" in done.stderr
    shards = sorted(path for device in small.devices for path in (device / "shards").glob("*/*"))
    segments = sorted({path.stem for path in shards})
    for path in shards:  # two shards of every third segment, which 4+2 tolerates
        number = segments.index(path.stem)
        if number % 3 == 0 and int(path.suffix[1:]) in {number % BRICKS, (number + 1) % BRICKS}:
            path.unlink()
    assert any(not path.exists() for path in shards)
    small.request("scrub start", "--wait", check=False)
    wait_until_idle(small)
    # Some bricks fill slightly before the others. That is the only problem that status may report.
    assert all("bricks are full" in problem for problem in small.request("status")["problems"])
    assert sum(path.exists() for path in shards) == len(shards)
    assert mismatched_files(files) == []
    small.assert_fsck_clean()
    (small.path / "large").unlink()
    wait_until(lambda: os.statvfs(small.path).f_bavail * 4096 > 100 << 20, "the space is reclaimed")
    (small.path / "small").write_bytes(os.urandom(5 << 20))
    small.assert_fsck_clean()
