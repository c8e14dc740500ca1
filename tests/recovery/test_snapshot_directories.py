"""The .snapshots directories of real mounts."""

import fcntl
import os
import subprocess
import time
from pathlib import Path

import pytest

from tests.harness.sizes import size
from tests.mount.daemon_faults import paused
from tests.mount.volume import run
from tests.recovery.trees import assert_same, populate
from tests.sharing.conftest import deployment, two_mounts  # noqa: F401 - fixtures

pytestmark = [pytest.mark.mount, pytest.mark.slow]
# ruff: noqa: F811 - fixtures


def test_cp_restores_a_tree_from_a_hidden_and_read_only_directory(deployment, two_mounts, tmp_path):
    top, remote = two_mounts
    populate(tmp_path / "expected")
    for number in range(size(30, 1500)):
        (tmp_path / f"expected/sub/deep/{number}").touch()
    run("cp", "-a", tmp_path / "expected", top / "tree")
    assert not (remote / ".snapshots").exists()
    deployment.admin.request("snapshot create", "whole")
    (top / "tree/small").write_text("changed")
    run("cp", remote / "tree/.snapshots/whole/small", remote / "tree/small")
    assert (top / "tree/small").read_text() == "small"
    run("rm", "-r", top / "tree")

    old = remote / ".snapshots/whole/tree"
    assert (os.listdir(remote), os.listdir(remote / ".snapshots")) == ([], ["whole"])
    run("cp", "-a", old, remote / "tree")
    assert_same(tmp_path / "expected", top / "tree")
    assert (top / "tree/sparse").stat().st_blocks < 2048
    for change in ((old / "new").touch, (old / "new").mkdir, (old / "big").unlink, lambda: (old / "big").open("ab")):
        with pytest.raises(OSError, match="Read-only"):
            change()
    with (old / "big").open("rb") as file:
        fcntl.lockf(file, fcntl.LOCK_SH)
        deployment.admin.request("snapshot rm", "whole", "--yes")
        assert not old.exists()
        with pytest.raises(OSError, match=r"Stale|Input/output"):
            file.read()


def test_every_version_is_readable_and_a_real_entry_wins(deployment, two_mounts):
    top, remote = two_mounts
    names = [f"v{number}" for number in range(6)]  # more than a mount keeps connections for
    for name in names:
        (top / "file").write_text(name)
        deployment.admin.request("snapshot create", name)
    assert [path.read_text() for path in sorted(remote.glob(".snapshots/*/file"))] == names
    (top / ".snapshots").mkdir()
    (top / ".snapshots/real").touch()
    assert os.listdir(remote / ".snapshots") == ["real"]
    run("rm", "-r", top / ".snapshots")
    assert os.listdir(top / ".snapshots") == names


def test_both_the_earlier_and_the_current_permissions_apply(deployment, two_mounts):
    top = two_mounts[0]
    (top / "closed").mkdir()
    modes = {"open": (0o644, 0o644), "was": (0o600, 0o644), "is": (0o644, 0o600), "closed/file": (0o644, 0o644)}
    for name, (mode, _) in modes.items():
        (top / name).touch(mode)
    deployment.admin.request("snapshot create", "modes")
    for name, (_, mode) in modes.items():
        (top / name).chmod(mode)
    (top / "closed").chmod(0o700)

    def reads(name):
        command = ["cat", f".snapshots/modes/{name}"]
        return not subprocess.run(command, cwd=top, user=99, group=99, capture_output=True, check=False).returncode

    assert all((top / ".snapshots/modes" / name).exists() for name in modes)
    assert list(filter(reads, modes)) == ["open"]


@pytest.mark.long
def test_a_mount_works_after_its_snapshot_connections_have_closed(volume):
    (volume.path / "file").touch()
    volume.request("snapshot create", "idle")
    assert (volume.path / ".snapshots/idle/file").exists()
    time.sleep(17)
    idle_ticks = _cpu_ticks(volume.pid)
    with paused(volume.daemon()):  # the mount must sleep while it waits for a reply
        waiting = subprocess.Popen(["stat", "-f", volume.path], stdout=subprocess.DEVNULL)
        time.sleep(2)
    assert (waiting.wait(20), _cpu_ticks(volume.pid) - idle_ticks < 50) == (0, True)


def _cpu_ticks(pid):
    return sum(map(int, Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[11:13]))
