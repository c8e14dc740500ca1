"""What `dwfs mount` says of a volume that is mounted, and is not as it should be."""

import json
from collections.abc import Callable

import pytest

from tests.mount.bricks import lose
from tests.mount.volume import Mount, Volume, dwd, dwfs, wait_until

pytestmark = pytest.mark.mount


def _mount(volume: Volume, *options: str) -> tuple[str, str]:
    """Mount; what was said on stdout and stderr."""
    mountpoint = volume.root / "mnt"
    mountpoint.mkdir(exist_ok=True)
    done = dwfs("mount", "--data", volume.data, *options, mountpoint)
    pid = next(each["pid"] for each in volume.ask("status")["mounts"] if each["label"] == str(mountpoint))
    volume.mounts.append(Mount(mountpoint, pid))
    volume.daemon()
    return done.stdout, done.stderr


def test_what_is_degraded_is_said_at_mounting(volumes: Callable[[], Volume]) -> None:
    """A healthy mount says nothing; with a brick missing it names it and what to do, as text and as JSON."""
    volume = volumes()
    assert _mount(volume) == ("", f"dwfs: created a new, empty volume in {volume.data}\n")
    volume.unmount()
    folder = volume.data / "bricks" / "3"
    lose(folder)
    wait_until(lambda: volume.ask("status")["state"] == "degraded", "the loss is noticed", 20)
    out, err = _mount(volume)
    assert out == ""
    brick, mode = err.splitlines()
    assert brick.startswith("warning: brick 4 ")
    assert str(folder) in brick
    assert brick.endswith("if it is lost, run `dwd brick replace 4 DIR`")
    assert mode.startswith("warning: new data is written as 3+2")
    said = json.loads(dwfs("mount", "--json", "--data", volume.data, _second(volume)).stdout)
    volume.mounts.append(Mount(volume.root / "second", said["pid"]))
    assert [problem.split(":")[0] for problem in said["problems"]] == [brick.split(":")[1].strip(), mode.split(": ")[1]]


def test_it_is_said_by_a_daemon_that_starts_with_it(volumes: Callable[[], Volume]) -> None:
    """The mount starts the daemon, with two bricks missing; both are named."""
    volume = volumes()
    _mount(volume)
    volume.unmount()
    volume.stop_daemon()
    for name in ("0", "5"):
        lose(volume.data / "bricks" / name)
    _, err = _mount(volume)
    assert [line.split()[2] for line in err.splitlines() if line.startswith("warning: brick")] == ["1", "6"]


def test_too_few_bricks_are_said_when_the_volume_is_made(volumes: Callable[[], Volume]) -> None:
    """Nobody named a protection: 4+2 stays wanted, and mount, serve and status say what there is instead."""
    volume = volumes()
    _, err = _mount(volume, "--bricks", "3")
    assert err.splitlines()[1:] == [f"warning: {problem}" for problem in volume.ask("status")["problems"]]
    assert "written as Replica3 because too few bricks are available for 4+2" in err
    status = volume.ask("status")
    assert (status["protection"], status["protection_now"]) == ("4+2", "Replica3")
    volume.unmount()
    volume.stop_daemon()
    done = dwd("serve", "--background", "--data", volume.data)
    assert done.stderr.splitlines() == err.splitlines()[1:]
    assert "WARNING new data is written as Replica3" in (volume.data / "dwd.log").read_text()
    _mount(volume)
    (volume.path / "file").write_bytes(b"x" * (1 << 20))
    for number in range(3):
        dwd("brick", "add", "--data", volume.data, volume.root / f"more{number}")
    assert volume.ask("status")["protection_now"] == "4+2"
    wait_until(lambda: volume.ask("status")["problems"] == [], "what is stored is at 4+2", 40)
    volume.assert_sound()


def _second(volume: Volume) -> str:
    second = volume.root / "second"
    second.mkdir()
    return str(second)
