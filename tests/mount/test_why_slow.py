"""`dwfs why-slow` on real mounts, each made slow by one cause: that is named, with what to do."""

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest

from tests.mount.test_leases import stopped
from tests.mount.troubles import paused
from tests.mount.volume import NOBODY, ROOT, Volume, durably, dwfs, environment, run, wait_until

pytestmark = pytest.mark.mount
_SLOW_SYNCS: Final = """
import os, sys, time
quick, switch = os.fdatasync, sys.argv.pop(1)
def fdatasync(descriptor):
    if os.path.exists(switch) and "wal" in os.readlink(f"/proc/self/fd/{descriptor}"):
        time.sleep(1)  # long enough to outweigh what a busy machine adds
    quick(descriptor)
os.fdatasync = fdatasync
from dwd.cli.main import main
sys.exit(main())
"""
_AS_NOBODY: Final = f"""
import os, sys
from dwfs.cli.main import main
os.setuid({NOBODY})  # now: not everybody may run this Python
sys.exit(main())
"""


def why(*arguments: object, slow: bool = True) -> dict[str, Any]:
    """What is said of the one mount that is meant."""
    done = dwfs("why-slow", "--json", "--last", "60s", *arguments, check=False)  # of two --last the second counts
    assert done.returncode == int(slow), done.stdout + done.stderr
    (said,) = json.loads(done.stdout)["mounts"]
    assert said["slow"] is slow
    found: dict[str, Any] = said
    return found


def test_a_daemon_or_mount_that_is_stopped(volume: Volume) -> None:
    """Who waits is shown while it lasts; asked for another process, or a path that is quick, nothing is slow."""
    durably(volume.path / "quick")
    assert why(volume.path, slow=False)["cause"] == ""
    with paused(volume.daemon()):
        waiting = threading.Thread(target=durably, args=(volume.path / "file",))
        waiting.start()
        wait_until(lambda: dwfs("why-slow", volume.path, check=False).returncode, "it is seen to be slow", 20)
        said = why(volume.path)
    waiting.join()
    assert said["cause"] == "dwd"
    assert f"process {volume.daemon()}, which is stopped" in said["summary"]
    assert "kill -CONT" in said["remedy"]
    worst = said["examples"][0]
    assert (worst["pid"], worst["lasts"]) == (os.getpid(), True)
    assert why(volume.path / "file")["examples"][0]["inode"] == (volume.path / "file").stat().st_ino
    why(volume.path / "quick", slow=False)
    with paused(volume.pid):
        said = why(volume.path)
    assert said["cause"] == "dwfs"
    assert "which is stopped" in said["summary"]


def test_only_who_may_see_the_names_is_told(volume: Volume) -> None:
    """Another user is refused, and is no reason to worry for the mount."""
    if os.getuid():
        pytest.skip("only root can be another user")
    done = run(sys.executable, "-c", _AS_NOBODY, "why-slow", "--json", volume.path, check=False, cwd=ROOT)
    assert done.returncode == 3, done.stdout + done.stderr
    assert json.loads(done.stdout)["error"]["code"] == "not-permitted"
    assert dwfs("why-slow", "/", check=False).returncode == 3


def test_a_disk_that_syncs_slowly(processes: list[subprocess.Popen[bytes]], volumes: Callable[[], Volume]) -> None:
    """That of the log: fsync waits for it, and whoever does is named."""
    volume = volumes()
    volume.data.mkdir()
    switch = volume.root / "slow"
    with (volume.data / "dwd.log").open("ab") as log:
        command = [sys.executable, "-c", _SLOW_SYNCS, str(switch), "serve", "--data", str(volume.data)]
        command += ["--metadata-mirrors", "0"]
        processes.append(subprocess.Popen(command, cwd=ROOT, env=environment(), stdout=log, stderr=log))
    wait_until(volume.find_daemon, "the daemon serves", 40)
    volume.mount()
    switch.touch()
    for number in range(5):
        durably(volume.path / f"file{number}")
    switch.unlink()
    said = why(volume.path)
    assert said["cause"] == "log", said
    assert "log" in said["summary"]
    assert {example["operation"] for example in said["examples"]} == {"fsync"}


def on_a_bad_disk(volume: Volume, processes: list[subprocess.Popen[bytes]], bricks: int) -> Path:
    """Mount it with bricks on one disk; returns the file that says how bad that is."""
    for name in ("folder", "disk"):
        (volume.root / name).mkdir()
    command = [sys.executable, "-m", "tests.mount.bad_disk", "folder", "disk", "fault"]  # no name of ours in them
    processes.append(subprocess.Popen(command, cwd=volume.root, env=environment()))
    wait_until(lambda: os.path.ismount(volume.root / "disk"), "the disk is mounted", 20)
    volume.devices.append(volume.root / "disk")
    folders = [word for number in range(bricks) for word in ("--brick", str(volume.root / f"disk/brick{number}"))]
    volume.mount(*folders, "--protection", "None", "--metadata-mirrors", "0")
    return volume.root / "fault"


def test_a_slow_brick(processes: list[subprocess.Popen[bytes]], volumes: Callable[[], Volume]) -> None:
    """Named by its number."""
    volume = volumes()
    fault = on_a_bad_disk(volume, processes, 1)
    for number in range(4):
        durably(volume.path / f"file{number}", os.urandom(300_000))
    volume.remount()
    fault.write_text("slow")
    for number in range(4):
        (volume.path / f"file{number}").read_bytes()
    fault.unlink()
    said = why(volume.path)
    assert (said["cause"], said["summary"].startswith("brick 1 is slow")) == ("brick", True), said


def test_more_is_written_than_the_bricks_take(
    processes: list[subprocess.Popen[bytes]], volumes: Callable[[], Volume]
) -> None:
    """Then no single one is to blame, and who writes waits for room in the mount."""
    volume = volumes()
    fault = on_a_bad_disk(volume, processes, 3)
    fault.write_text("slow writes")
    with (volume.path / "stream").open("wb", buffering=0) as file:
        for _ in range(200):
            file.write(os.urandom(1 << 20))
        said = why(volume.path)
        fault.unlink()
    assert said["cause"] == "buffer", said
    assert {example["operation"] for example in said["examples"]} == {"write"}


@pytest.mark.slow
def test_a_large_directory(volume: Volume) -> None:
    """No single call for a piece of it is slow."""
    folder = volume.path / "large"
    folder.mkdir()
    for number in range(10_000):
        os.mknod(f"{folder}/{number}")
    time.sleep(2)
    for _ in range(3):
        assert len(os.listdir(folder)) == 10_000
    said = why(folder, "--last", "2s")
    assert "directory" in {share["cause"] for share in said["shares"]}, said  # where no core is free, that is worse


def test_no_core_is_free(volume: Volume) -> None:
    """Others have it, and the mount and its daemon come last."""
    if os.getuid():
        pytest.skip("only root can make a process less nice again")
    core, pids = min(os.sched_getaffinity(0)), (volume.pid, volume.daemon())
    for pid in pids:
        _schedule(pid, {core}, 15)
    busy = "import signal; signal.alarm(6)\nwhile True: pass"  # a call that starves for 30 s fails
    others = [subprocess.Popen([sys.executable, "-c", busy]) for _ in range(3)]
    try:
        for other in others:
            os.sched_setaffinity(other.pid, {core})
        end = time.monotonic() + 5
        while time.monotonic() < end:
            os.statvfs(volume.path)  # asks the daemon and no disk, which may really be slow behind other tests
    finally:
        for other in others:
            other.kill()
            other.wait()
        for pid in pids:  # beside other tests they would go on starving
            _schedule(pid, os.sched_getaffinity(0), 0)
    said = why(volume.path)
    assert said["cause"] == "cpu", json.dumps(said)


def _schedule(pid: int, cores: set[int], nice: int) -> None:
    os.sched_setaffinity(pid, cores)
    os.setpriority(os.PRIO_PROCESS, pid, nice)
    group = Path(f"/proc/{pid}/autogroup")  # sched(7): a process is nice only to those of its own session
    if group.exists():
        group.write_text(str(nice), encoding="ascii")


def test_a_mount_whose_caches_are_taken_back(volume: Volume) -> None:
    """The daemon knows for how long the second one had to wait for the first."""
    list(volume.path.iterdir())
    with stopped(volume.pid, 3):
        volume.mount(at="second")
    (recall,) = [row for row in volume.ask("delays")["delays"] if row["place"] == "recall"]
    assert recall["subject"] == str(volume.path)
    assert recall["seconds"] > 0.5


def test_top_shows_who_does_what(volume: Volume) -> None:
    """Of one second; a mount that does not answer is shown as one."""
    over = threading.Event()

    def work() -> None:
        while not over.wait(0.01):
            (volume.path / "file").write_bytes(b"x")

    working = threading.Thread(target=work)
    working.start()
    (shown,) = json.loads(dwfs("top", "--json", volume.path).stdout)["mounts"]
    text = dwfs("top").stdout
    over.set()
    working.join()
    assert shown["mountpoint"] == str(volume.path)
    assert os.getpid() in {one["pid"] for one in shown["activity"]["processes"]}
    assert "write" in {one["name"] for one in shown["activity"]["operations"]}
    assert f"({os.getpid()})" in text
    with paused(volume.pid):
        (shown,) = json.loads(dwfs("top", "--json", volume.path).stdout)["mounts"]
    assert (shown["cause"], shown["activity"]) == ("dwfs", None)
