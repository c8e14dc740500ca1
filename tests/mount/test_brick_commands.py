"""Admin commands on a volume in use: protection policies, adding, draining and removing bricks, and what-if."""

import json
import os
from pathlib import Path

import pytest

from tests.mount.bricks import brick, destroy_brick, make_files, mismatched_files, wait_until_protected
from tests.mount.volume import Volume, dwd, wait_until

pytestmark = pytest.mark.mount


def _used(volume: Volume, path: Path) -> dict[str, int]:
    report = volume.request("where", str(path))
    return {name: report[name] for name in ("size", "used", "margin", "inline")}


def _refused(*arguments: object) -> str:
    done = dwd(*arguments, "--json", check=False)
    assert done.returncode == 3, done.stdout
    code: str = json.loads(done.stdout)["error"]["code"]
    return code


def test_a_policy_is_set_converted_and_reverted(volume: Volume) -> None:
    """Convert to Replica3 and back to 4+2. Space usage follows, new files inherit the policy, data is intact."""
    photos = volume.path / "photos"
    photos.mkdir()
    files = make_files(photos, 9, 12)
    size = sum(file.stat().st_size for file in files)
    wait_until(lambda: _used(volume, photos)["size"] == size, "all bytes are stored")
    dry_run = volume.request("protect", str(photos), "Replica3", "--dry-run")
    assert (dry_run["estimate"]["bytes"], dry_run["conversion"]) == (size, None)
    assert _used(volume, photos)["used"] < 2 * size
    volume.request("protect", str(photos), "Replica3")
    wait_until(lambda: volume.request("protect", str(photos), "--status")["conversion"] is None, "it is converted")
    used = _used(volume, photos)
    assert used["used"] >= 3 * (size - used["inline"])
    assert used["margin"] == 2
    with (photos / "new").open("wb") as file:
        file.write(os.urandom(1 << 20))
        file.flush()
        os.fsync(file.fileno())
    assert _used(volume, photos / "new")["used"] >= 3 << 20
    assert mismatched_files(files) == []
    volume.request("protect", str(photos), "--revert")
    wait_until(lambda: volume.request("protect", str(photos), "--status")["conversion"] is None, "it is reverted")
    wait_until(lambda: _used(volume, photos)["used"] < 2 * size + (2 << 20), "the space usage drops")
    assert mismatched_files(files) == []
    volume.assert_fsck_clean()


@pytest.mark.long
def test_files_moved_into_a_directory_get_its_policy(volume: Volume) -> None:
    """This covers a directory tree and a single file, renamed by a mount with metadata write-back."""
    safe, project = volume.path / "safe", volume.path / "project"
    safe.mkdir()
    project.mkdir()
    volume.request("protect", str(safe), "Replica3")
    content = os.urandom(1 << 20)
    for path in (project / "file", volume.path / "alone"):
        with path.open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
    project.rename(safe / "project")
    (volume.path / "alone").rename(safe / "alone")
    wait_until(lambda: _used(volume, safe)["used"] >= 6 * len(content), "both have three copies")
    assert (safe / "project/file").read_bytes() == (safe / "alone").read_bytes() == content
    volume.assert_fsck_clean()


def test_a_brick_can_be_drained_and_removed_after_another_is_added(volume: Volume) -> None:
    """Draining is refused while it would reduce protection."""
    files = make_files(volume.path, 10, 12)
    assert _refused("brick", "drain", 1, "--data", volume.data) == "not-safe"
    assert _refused("brick", "remove", 1, "--data", volume.data) == "brick-in-use"
    assert _refused("brick", "drain", 99, "--data", volume.data) == "unknown-brick"
    full = volume.root / "full"
    full.mkdir()
    (full / "something").write_bytes(b"else")
    assert _refused("brick", "add", full, "--data", volume.data) == "volume-mismatch"
    assert _refused("brick", "add", volume.path / "own", "--data", volume.data) == "bad-config"
    volume.request("brick add", str(volume.root / "seventh"))
    volume.request("brick drain", "1", "--wait")
    directory = brick(volume, 1)
    volume.request("brick remove", "1")
    destroy_brick(directory)
    assert mismatched_files(files) == []
    wait_until_protected(volume)
    volume.assert_fsck_clean()
    volume.remount()
    assert sorted(row["id"] for row in volume.request("brick ls")["bricks"]) == [2, 3, 4, 5, 6, 7]
    assert mismatched_files(files) == []


@pytest.mark.long
def test_what_if_lose_reports_exact_byte_counts(volume: Volume) -> None:
    """Losing two bricks makes nothing unreadable. Losing three affects exactly the data stored in segments."""
    files = make_files(volume.path, 11, 8)
    total = sum(path.stat().st_size for path in files)
    wait_until(lambda: _used(volume, volume.path)["size"] == total, "all bytes are stored")
    in_segments = total - _used(volume, volume.path)["inline"]
    two = {row["fate"]: row for row in volume.request("what-if lose", "1", "2", check=False)["exposed"]}
    three = {row["fate"]: row for row in volume.request("what-if lose", "1", "2", "3", check=False)["exposed"]}
    assert "unreadable" not in two
    assert two["zero-margin"]["bytes"] == three["unreadable"]["bytes"] == in_segments


@pytest.mark.long
def test_unsupported_protection_modes_are_refused(volume: Volume) -> None:
    """This covers modes that need more bricks, invalid modes, and a path that does not exist."""
    for mode in ("16+4", "RAIDZ3", "Replica9"):
        assert _refused("protect", "/", mode, "--data", volume.data) == "bad-config", mode
    assert _refused("protect", "/", "Replica0", "--data", volume.data) == "bad-config"
    assert _refused("protect", "/nowhere", "Replica2", "--data", volume.data) != ""
