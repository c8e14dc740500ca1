"""`dwfs why-slow` on real mounts, each slowed by one cause, which it must name along with a remedy."""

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

from tests.harness.time_limits import time_limit
from tests.mount.daemon_faults import paused
from tests.mount.leases import stopped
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


def why_slow(*arguments: object, slow: bool = True) -> dict[str, Any]:
    """Run `dwfs why-slow`, and return its report on the one selected mount."""
    done = dwfs("why-slow", "--json", "--last", "60s", *arguments, check=False)  # the last --last wins
    assert done.returncode == int(slow), done.stdout + done.stderr
    (report,) = json.loads(done.stdout)["mounts"]
    assert report["slow"] is slow
    found: dict[str, Any] = report
    return found


def test_a_stopped_daemon_or_mount_is_named_as_the_cause(volume: Volume) -> None:
    """The blocked call is shown while it lasts. A path with no slow calls is not reported as slow."""
    durably(volume.path / "quick")
    assert why_slow(volume.path, slow=False)["cause"] == ""
    with paused(volume.daemon()):
        waiting = threading.Thread(target=durably, args=(volume.path / "file",))
        waiting.start()
        wait_until(
            lambda: dwfs("why-slow", volume.path, check=False).returncode,
            "the mount is reported as slow",
            time_limit(20),
        )
        report = why_slow(volume.path)
    waiting.join()
    assert report["cause"] == "dwd"
    assert f"process {volume.daemon()}, which is stopped" in report["summary"]
    assert "kill -CONT" in report["remedy"]
    worst = report["examples"][0]
    assert (worst["pid"], worst["lasts"]) == (os.getpid(), True)
    assert why_slow(volume.path / "file")["examples"][0]["inode"] == (volume.path / "file").stat().st_ino
    unaffected = json.loads(dwfs("why-slow", "--json", volume.path / "quick", check=False).stdout)
    assert unaffected["mounts"][0]["cause"] != "dwd"  # a busy machine can delay it for other reasons
    with paused(volume.pid):
        report = why_slow(volume.path)
    assert report["cause"] == "dwfs"
    assert "which is stopped" in report["summary"]


def test_why_slow_is_refused_for_another_user(volume: Volume) -> None:
    """The report contains file names. The refusal does not harm the mount."""
    if os.getuid():
        pytest.skip("switching users requires root")
    done = run(sys.executable, "-c", _AS_NOBODY, "why-slow", "--json", volume.path, check=False, cwd=ROOT)
    assert done.returncode == 3, done.stdout + done.stderr
    assert json.loads(done.stdout)["error"]["code"] == "not-permitted"
    assert dwfs("why-slow", "/", check=False).returncode == 3


@pytest.mark.long
def test_slow_log_syncs_are_named_as_the_cause(
    processes: list[subprocess.Popen[bytes]], volumes: Callable[[], Volume]
) -> None:
    """The examples are the fsync calls that waited for the log."""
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
    report = why_slow(volume.path)
    assert report["cause"] == "log", report
    assert "log" in report["summary"]
    assert {example["operation"] for example in report["examples"]} == {"fsync"}


def mount_on_bad_disk(volume: Volume, processes: list[subprocess.Popen[bytes]], bricks: int) -> Path:
    """Mount the volume with all bricks on one faulty disk, and return the file that selects the fault."""
    for name in ("folder", "disk"):
        (volume.root / name).mkdir()
    # relative paths, so that the check for leftover processes ignores it
    command = [
        sys.executable,
        "-m",
        "tests.mount.bad_disk",
        "folder",
        "disk",
        "fault",
    ]
    processes.append(subprocess.Popen(command, cwd=volume.root, env=environment()))
    wait_until(lambda: os.path.ismount(volume.root / "disk"), "the disk is mounted", time_limit(20))
    volume.devices.append(volume.root / "disk")
    directories = [
        argument for number in range(bricks) for argument in ("--brick", str(volume.root / f"disk/brick{number}"))
    ]
    volume.mount(*directories, "--protection", "None", "--metadata-mirrors", "0")
    return volume.root / "fault"


@pytest.mark.long
def test_a_slow_brick_is_named_by_its_id(
    processes: list[subprocess.Popen[bytes]], volumes: Callable[[], Volume]
) -> None:
    volume = volumes()
    fault = mount_on_bad_disk(volume, processes, 1)
    for number in range(4):
        durably(volume.path / f"file{number}", os.urandom(300_000))
    volume.remount()
    fault.write_text("very slow")
    for number in range(4):
        (volume.path / f"file{number}").read_bytes()
    fault.unlink()
    report = why_slow(volume.path)
    assert (report["cause"], report["summary"].startswith("brick 1 is slow")) == ("brick", True), report


@pytest.mark.long
def test_writing_faster_than_the_bricks_is_attributed_to_the_buffer(
    processes: list[subprocess.Popen[bytes]], volumes: Callable[[], Volume]
) -> None:
    """No single brick is at fault, and writers wait for space in the mount's buffer."""
    volume = volumes()
    fault = mount_on_bad_disk(volume, processes, 3)
    fault.write_text("slow writes")
    with (volume.path / "stream").open("wb", buffering=0) as file:
        for _ in range(200):
            file.write(os.urandom(1 << 20))
        report = why_slow(volume.path)
        fault.unlink()
    assert report["cause"] == "buffer", report
    assert {example["operation"] for example in report["examples"]} - {"flush"} == {"write"}  # a close waits as well


@pytest.mark.long
@pytest.mark.slow
def test_listing_a_large_directory_is_named_as_a_cause(volume: Volume) -> None:
    """No single readdir request is slow."""
    directory = volume.path / "large"
    directory.mkdir()
    for number in range(10_000):
        os.mknod(f"{directory}/{number}")
    time.sleep(2)
    for _ in range(3):
        assert len(os.listdir(directory)) == 10_000
    report = why_slow(directory, "--last", "2s")
    assert "directory" in {share["cause"] for share in report["shares"]}, report  # CPU contention may rank higher


@pytest.mark.long
def test_cpu_starvation_is_named_as_the_cause(volume: Volume) -> None:
    """Busy processes share one core with the mount and the daemon, which have a lower priority."""
    if os.getuid():
        pytest.skip("restoring the priority requires root")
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
            os.statvfs(volume.path)  # needs the daemon but no disk, which other tests may slow down
    finally:
        for other in others:
            other.kill()
            other.wait()
        for pid in pids:  # otherwise they would keep starving behind other tests
            _schedule(pid, os.sched_getaffinity(0), 0)
    report = why_slow(volume.path)
    assert report["cause"] == "cpu", json.dumps(report)


def _schedule(pid: int, cores: set[int], nice: int) -> None:
    os.sched_setaffinity(pid, cores)
    os.setpriority(os.PRIO_PROCESS, pid, nice)
    group = Path(f"/proc/{pid}/autogroup")  # sched(7): a nice value applies only within the process's session
    if group.exists():
        group.write_text(str(nice), encoding="ascii")


@pytest.mark.long
def test_the_daemon_records_the_delay_of_a_recall(volume: Volume) -> None:
    """It measures how long the second mount had to wait for the first."""
    list(volume.path.iterdir())
    with stopped(volume.pid, 3):
        volume.mount(at="second")
    (recall,) = [row for row in volume.request("delays")["delays"] if row["place"] == "recall"]
    assert recall["subject"] == str(volume.path)
    assert recall["seconds"] > 0.5


@pytest.mark.long
def test_top_shows_processes_and_their_operations(volume: Volume) -> None:
    """It samples one second, and reports an unresponsive mount as such."""
    stopped_event = threading.Event()

    def work() -> None:
        while not stopped_event.wait(0.01):
            (volume.path / "file").write_bytes(b"x")

    working = threading.Thread(target=work)
    working.start()
    (report,) = json.loads(dwfs("top", "--json", volume.path).stdout)["mounts"]
    text = dwfs("top").stdout
    stopped_event.set()
    working.join()
    assert report["mountpoint"] == str(volume.path)
    assert os.getpid() in {row["pid"] for row in report["activity"]["processes"]}
    assert "write" in {row["name"] for row in report["activity"]["operations"]}
    assert f"({os.getpid()})" in text
    with paused(volume.pid):
        (report,) = json.loads(dwfs("top", "--json", volume.path).stdout)["mounts"]
    assert (report["cause"], report["activity"]) == ("dwfs", None)
