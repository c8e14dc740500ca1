"""What cannot be mounted is refused with a clear word and a stable exit code, and nothing is changed."""

import json
import os
import shutil
import signal
import struct
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import xxhash

from tests.harness.sizes import sampled
from tests.mount.volume import DROP_OTHER_MOUNTS, Completed, Volume, dwfs, environment, run, wait_until

pytestmark = pytest.mark.mount

USAGE, REFUSED, FAULT = 2, 3, 4


def _tree(folder: Path) -> dict[str, bytes]:
    """Everything below a folder."""
    paths = [path for path in folder.rglob("*") if path.is_file()]
    return {str(path.relative_to(folder)): path.read_bytes() for path in paths}


@pytest.fixture(name="unmounted")
def not_mounted(volumes: Callable[[], Volume]) -> Volume:
    """A place for a volume, with an empty mount point."""
    volume = volumes()
    (volume.root / "mnt").mkdir()
    return volume


def _as_newer(identity: bytes) -> bytes:
    """The same file, as the next version would begin it."""
    magic, version, length = struct.unpack_from("<8sII", identity)
    fields = struct.pack("<8sII", magic, version + 1, length)
    return fields + xxhash.xxh3_64_intdigest(fields + identity[24:]).to_bytes(8, "little") + identity[24:]


def _mount(volume: Volume, *arguments: str | Path) -> Completed:
    return dwfs("mount", "--data", volume.data, *(arguments or (volume.root / "mnt",)), check=False)


def _assert_refused(done: Completed, code: int, *fragments: str) -> None:
    assert done.returncode == code, done.stderr
    assert not done.stdout
    for fragment in fragments:
        assert fragment in done.stderr
    assert "Traceback" not in done.stderr


def test_mount_point_is_absent(unmounted: Volume) -> None:
    """Says so, and how to make it; no volume is made."""
    _assert_refused(_mount(unmounted, unmounted.root / "none"), REFUSED, "none does not exist", "mkdir -p")
    assert not unmounted.data.exists()


def test_mount_point_is_a_file(unmounted: Volume) -> None:
    """Says that a directory is wanted."""
    (unmounted.root / "file").touch()
    _assert_refused(_mount(unmounted, unmounted.root / "file"), REFUSED, "file is not a directory")
    assert not unmounted.data.exists()


def test_mount_point_is_ours_already(volume: Volume) -> None:
    """Says what is there, and how to free it; the mount goes on."""
    (volume.path / "file").write_bytes(b"content")
    for data in (volume.data, volume.root / "another"):
        done = dwfs("mount", "--data", data, volume.path, check=False)
        _assert_refused(done, REFUSED, "is already mounted (fuse.dwfs", f"dwfs umount {volume.path}")
    assert (volume.path / "file").read_bytes() == b"content"
    assert not (volume.root / "another").exists()


@pytest.mark.skipif(os.getuid() != 0, reason="only root mounts")
def test_mount_point_with_another_file_system(unmounted: Volume) -> None:
    """Over another file system it mounts, as mount(8) does, and unmounting uncovers it."""
    below = unmounted.root / "mnt"
    run("mount", "-t", "tmpfs", "dwfs-test", below)
    try:
        (below / "covered").touch()
        unmounted.mount()
        assert os.listdir(below) == []
        unmounted.unmount()
        assert os.listdir(below) == ["covered"]
        done = dwfs("umount", below, check=False)
        _assert_refused(done, REFUSED, "a file system of type tmpfs is mounted there")
    finally:
        run("umount", below)


def test_two_mounts_at_one_place_at_once(volumes: Callable[[], Volume]) -> None:
    """One of them is there, and the other says so; what is unmounted then is all there was."""
    one, other = volumes(), volumes()
    place = one.root / "mnt"
    place.mkdir()
    commands = [
        [sys.executable, "-m", "dwfs", "mount", "--data", str(volume.data), str(place)] for volume in (one, other)
    ]
    for _ in range(3):
        both = [subprocess.Popen(command, env=environment(), stderr=subprocess.PIPE, text=True) for command in commands]
        said = [process.communicate()[1] for process in both]
        assert sorted(process.returncode for process in both) == [0, REFUSED], said
        assert any("is already mounted" in text or "is about to mount" in text for text in said)
        dwfs("umount", place)
        assert not os.path.ismount(place)


def test_umount_of_what_is_not_mounted(unmounted: Volume) -> None:
    """Says that nothing is mounted there."""
    _assert_refused(dwfs("umount", unmounted.root / "mnt", check=False), REFUSED, "nothing is mounted there")


@pytest.mark.skipif(os.getuid() != 0, reason="only root has namespaces of its own")
def test_no_fuse_device(unmounted: Volume) -> None:
    """Says that /dev/fuse is not there, and what to do."""
    script = DROP_OTHER_MOUNTS + 'mount -t tmpfs none /dev && exec "$@"'
    argv = [sys.executable, "-m", "dwfs", "mount", "--data", unmounted.data, unmounted.root / "mnt"]
    done = run("unshare", "-m", "sh", "-c", script, "sh", *argv, check=False)
    _assert_refused(done, REFUSED, "/dev/fuse does not exist", "modprobe fuse")
    assert not unmounted.data.exists()


def test_no_fusermount3(unmounted: Volume) -> None:
    """Says which package has it."""
    done = dwfs(
        "mount", "--data", unmounted.data, unmounted.root / "mnt", check=False, env=environment() | {"PATH": "/nowhere"}
    )
    _assert_refused(done, REFUSED, "fusermount3 is not installed", "package fuse3")
    assert not unmounted.data.exists()


@pytest.mark.parametrize(
    ("arguments", "code", "fragments"),
    [
        (["-o", "nonsense"], REFUSED, ["mount option 'nonsense' is unknown", "noatime"]),
        (["-o", "timeout=soon"], REFUSED, ["timeout='soon'"]),
        (["--protection", "4+x"], REFUSED, ["4+x"]),
        (["--protection", "RAID9"], REFUSED, ["RAID9"]),
        (["--bricks", "0"], REFUSED, ["--bricks 0"]),
        (["--bricks", "many"], USAGE, ["--bricks", "many"]),
        (["--bricks", "4", "--protection", "4+2"], REFUSED, ["4+2", "6"]),
        (["--bricks", "4", "--brick", "x"], USAGE, ["not allowed with"]),
        (["--nonsense"], USAGE, ["--nonsense"]),
    ],
)
def test_bad_options(arguments: list[str], code: int, fragments: list[str], unmounted: Volume) -> None:
    """Names the option and its value; nothing is made, and --json says the same."""
    _assert_refused(_mount(unmounted, *arguments, unmounted.root / "mnt"), code, *fragments)
    done = _mount(unmounted, "--json", *arguments, unmounted.root / "mnt")
    error = json.loads(done.stdout)["error"]
    assert done.returncode == code
    assert all(fragment in error["message"] for fragment in fragments)
    assert not unmounted.data.exists()


@pytest.mark.parametrize(
    ("second", "code", "fragment"),
    [("mnt/b", REFUSED, "would hide it"), ("a/b", REFUSED, "are nested"), ("/proc/b", FAULT, "/proc/b")],
)
def test_a_brick_in_a_wrong_place(second: str, code: int, fragment: str, unmounted: Volume) -> None:
    """No volume is begun, so the command can be put right."""
    root = unmounted.root
    _assert_refused(_mount(unmounted, "--brick", root / "a", "--brick", root / second, root / "mnt"), code, fragment)
    assert not (root / "a").exists()
    unmounted.announce(fragment)
    unmounted.mount("--brick", str(root / "a"), "--brick", str(root / "b"), "--protection", "Replica2")


def test_options_that_a_running_daemon_has_not_seen(volume: Volume) -> None:
    """Who asks for another volume than there is must not believe that he has it."""
    volume.unmount()
    done = _mount(volume, "--protection", "Replica3", "--bricks", "3", volume.root / "mnt")
    dwfs("umount", volume.root / "mnt")
    assert "warning: --protection applies only to a new volume: this one was created with 4+2" in done.stderr
    assert "warning: --bricks and --brick apply only to a new volume" in done.stderr


def test_umount_tells_of_what_was_lost(unmounted: Volume) -> None:
    """A program that has closed its file cannot be told any more."""
    path = unmounted.mount("--bricks", "1", "--protection", "None", "-o", "timeout=2")
    unmounted.announce("brick|lost [0-9]+ bytes of inode")
    (unmounted.data / "bricks" / "0").rename(unmounted.root / "away")
    (path / "file").write_bytes(bytes(512 << 10))
    done = dwfs("umount", unmounted.mounts.pop().path, check=False)
    _assert_refused(done, FAULT, "is unmounted, but data written to 1 of its files", "[writes-lost]")


def test_data_folder_of_something_else(unmounted: Volume) -> None:
    """A folder with other files is not made a volume of, and its files are left alone."""
    unmounted.data.mkdir()
    (unmounted.data / "photos.jpg").write_bytes(b"mine")
    _assert_refused(_mount(unmounted), REFUSED, "photos.jpg", str(unmounted.data))
    assert _tree(unmounted.data) == {"photos.jpg": b"mine"}
    assert os.listdir(unmounted.data) == ["photos.jpg"]


def test_data_folder_is_a_file_or_below_the_mount_point(unmounted: Volume) -> None:
    """Each is named."""
    unmounted.data.write_bytes(b"a file")
    done = _mount(unmounted)
    assert done.returncode in {REFUSED, FAULT}
    assert str(unmounted.data) in done.stderr
    assert unmounted.data.read_bytes() == b"a file"
    unmounted.data.unlink()
    below = unmounted.root / "mnt" / "data"
    done = dwfs("mount", "--data", below, unmounted.root / "mnt", check=False)
    _assert_refused(done, REFUSED, "is inside the mount point")


def test_data_folder_of_a_newer_format(volume: Volume) -> None:
    """A volume that a newer version wrote is refused, untouched; put back, it works."""
    (volume.path / "file").write_bytes(b"content")
    volume.unmount()
    volume.stop_daemon()
    identity = volume.data / "identity"
    before = identity.read_bytes()
    identity.write_bytes(_as_newer(before))
    changed = _tree(volume.data / "bricks") | _tree(volume.data / "wal") | _tree(volume.data / "store")
    _assert_refused(_mount(volume), REFUSED, "format", "version")
    assert changed == _tree(volume.data / "bricks") | _tree(volume.data / "wal") | _tree(volume.data / "store")
    identity.write_bytes(before)
    volume.mount()
    assert (volume.path / "file").read_bytes() == b"content"


@pytest.mark.parametrize("damage", sampled(["missing", "read-only", "swapped"], 2))
def test_bricks_that_are_not_as_they_were(damage: str, volume: Volume) -> None:
    """A brick that is missing, cannot be written, or lies in another's place: it is named, and every byte is there."""
    content = os.urandom(5 << 20)
    (volume.path / "file").write_bytes(content)
    volume.unmount()
    volume.stop_daemon()
    first, second, aside = (volume.data / "bricks" / name for name in ("0", "1", "aside"))
    match damage:
        case "missing":
            first.rename(aside)
        case "swapped":
            first.rename(aside), second.rename(first), aside.rename(second)
        case _:
            run("mount", "--bind", first, first)
            run("mount", "-o", "remount,ro,bind", first)
    volume.announce("brick")
    said = _mount(volume)
    dwfs("umount", volume.root / "mnt")
    assert said.returncode == 0
    assert ("have changed paths" if damage == "swapped" else str(first)) in said.stderr
    volume.mount()
    assert (volume.path / "file").read_bytes() == content
    status = volume.ask("status")
    if damage == "swapped":
        assert {each["id"]: each["path"] for each in status["bricks"]}[1] == str(second), "it is what it says it is"
        assert "have changed paths" in "".join(volume.logs().values())
    else:
        assert status["state"] == "degraded"
        assert any(str(first) in problem for problem in status["problems"]), status["problems"]
    match damage:
        case "missing":
            assert not first.exists(), "an empty brick is not put in its place"
            aside.rename(first)
        case "read-only":
            run("umount", first)
        case _:
            pass
    wait_until(lambda: volume.ask("status")["state"] == "serving", "all is as it was")
    assert (volume.path / "file").read_bytes() == content
    volume.assert_sound()


def _fsync(folder: Path) -> None:
    opened = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    os.fsync(opened)
    os.close(opened)


def test_damaged_log(volume: Volume) -> None:
    """A tail that was cut off is recovered from; a flipped byte before it is refused, with its place, and kept."""
    for number in range(300):
        (volume.path / f"file{number}").write_bytes(b"content")
    _fsync(volume.path)
    (volume.path / "last").touch()  # what is cut off is its record
    _fsync(volume.path)
    killed = volume.mounts.pop(0)
    os.kill(killed.pid, 9)
    volume.kill_daemon()
    dwfs("umount", killed.path)
    copy = volume.root / "copy"
    shutil.copytree(volume.data / "wal", copy)
    log = max((volume.data / "wal").glob("*.wal"))
    raw = bytearray(log.read_bytes())
    end = len(bytes(raw).rstrip(b"\0"))
    assert end > 10_000
    flipped = next(place for place in range(end // 3, end) if raw[place] not in b"\0\xa5")  # those are padding
    raw[flipped] ^= 0x40
    log.write_bytes(raw)
    done = _mount(volume)
    assert done.returncode == FAULT
    assert log.name in done.stderr
    assert log.read_bytes() == raw, "it is neither skipped nor cut off"
    raw[flipped] ^= 0x40
    raw[end - 5 :] = bytes(len(raw) - end + 5)
    log.write_bytes(raw)
    volume.mount()
    assert len(list(volume.path.glob("file*"))) == 300
    volume.assert_sound()


def test_cut_log_that_the_state_store_has(volume: Volume) -> None:
    """What was cut off is in the state store already: the volume starts with all of it, and says what it did."""
    for number in range(300):
        (volume.path / f"file{number}").write_bytes(b"content")
    _fsync(volume.path)
    killed = volume.mounts.pop(0)
    os.kill(killed.pid, signal.SIGSTOP)  # its exit would add a record that the state store does not have
    wait_until(lambda: (log := volume.ask("status")["log"])["durable"] == log["applied"], "the state store has it all")
    volume.kill_daemon()
    os.kill(killed.pid, signal.SIGKILL)
    dwfs("umount", killed.path)
    log = max((volume.data / "wal").glob("*.wal"))
    raw = log.read_bytes()
    log.write_bytes(raw[: len(raw.rstrip(b"\0")) - 20].ljust(len(raw), b"\0"))
    volume.announce("the log has lost its tail: it ends at entry")
    for _ in range(2):
        volume.mount()
        assert len(list(volume.path.glob("file*"))) == 300
        (volume.path / "more").write_bytes(b"goes on")
        volume.assert_sound()
        volume.unmount()
        volume.stop_daemon()
    assert sum(text.count("the log has lost its tail") for text in volume.logs().values()) == 1
