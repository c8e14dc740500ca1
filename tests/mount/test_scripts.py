"""Tests of scripts/run, the commands that it suggests, and scripts/bench on real mounts."""

import json
import os
import re
import shutil
import subprocess
import tomllib
from collections.abc import Callable
from http.server import ThreadingHTTPServer
from pathlib import Path

import pytest

from scripts.benchmarks import monitoring
from tests.harness.time_limits import HANG_S
from tests.mount.volume import ROOT, Mount, Volume, environment, run, wait_until_ended

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]

_ROWS_MIN = 18


def test_run_twice_and_stop(volumes: Callable[[], Volume]) -> None:
    """scripts/run mounts the volume, a second run changes nothing, and the suggested commands work."""
    volume = volumes()
    mountpoint = volume.root / "mnt"
    command = [ROOT / "scripts" / "run", "--data", volume.data, mountpoint]
    first = run(*command, timeout=600)
    assert f"Mounted at {mountpoint}." in first.stdout
    status = volume.request("status")
    assert (status["protection"], len(status["bricks"])) == ("4+2", 6)
    assert volume.request("trash status")["days"] == 1
    volume.request("trash set", "--days", "0")
    volume.mounts.append(Mount(mountpoint, status["mounts"][0]["pid"]))
    (mountpoint / "file").write_bytes(b"content")
    second = run(*command, timeout=600)
    assert f"Already mounted at {mountpoint}." in second.stdout
    assert volume.request("status")["mounts"][0]["pid"] == volume.pid
    assert _commands(second.stdout) == _commands(first.stdout)
    for line in _commands(first.stdout):
        run("sh", "-c", line, cwd=ROOT)
    assert volume.find_daemon() is None
    wait_until_ended(volume.pid, HANG_S)
    volume.mounts.clear()
    assert f"Mounted at {mountpoint}." in run(*command, timeout=600).stdout
    volume.mounts.append(Mount(mountpoint, volume.request("status")["mounts"][0]["pid"]))
    assert (mountpoint / "file").read_bytes() == b"content"
    assert not volume.request("trash status")["enabled"]
    assert (mountpoint / "bash").is_dir()


def _commands(text: str) -> list[str]:
    """Return the commands that scripts/run suggests."""
    lines = text.partition("Try it:")[2].splitlines()
    return [re.sub(r"  +\(.*\)$", "", line.strip()) for line in lines if line.startswith("    ")]


def test_run_reports_an_unusable_mount_point(volumes: Callable[[], Volume]) -> None:
    """scripts/run passes on the error message and exit status of dwfs mount."""
    volume = volumes()
    (volume.root / "file").touch()
    done = run(ROOT / "scripts" / "run", "--data", volume.data, volume.root / "file", check=False, timeout=600)
    assert done.returncode == 3
    assert "is not a directory" in done.stderr
    assert not volume.data.exists()


@pytest.mark.disk
def test_run_in_a_fresh_clone(volumes: Callable[[], Volume], tmp_path: Path) -> None:
    """scripts/run creates .venv and mounts a working volume without any development dependency."""
    clone = tmp_path / "clone"
    for name in ("dwd", "dwfs", "scripts"):
        shutil.copytree(ROOT / name, clone / name, ignore=shutil.ignore_patterns("__pycache__", "*.so"))
    for path in (ROOT / "pyproject.toml", ROOT / "README.md", ROOT / "LICENSE", *ROOT.glob("*.lock")):
        shutil.copy(path, clone)
    (tmp_path / "id").write_text("#!/bin/sh\necho 1000\n")  # not root, so setup does not link /sbin to the clone
    (tmp_path / "id").chmod(0o755)
    env = environment() | {"PYTHONPATH": "", "PATH": f"{tmp_path}:{os.environ['PATH']}"}

    volume = volumes()
    mountpoint = volume.root / "mnt"
    run(clone / "scripts" / "run", "--data", volume.data, mountpoint, env=env, cwd=clone, timeout=600)
    volume.mounts.append(Mount(mountpoint, volume.request("status")["mounts"][0]["pid"]))
    (mountpoint / "file").write_bytes(b"content")
    assert (mountpoint / "file").read_bytes() == b"content"
    volume.unmount()
    volume.stop_daemon()

    listing = run(clone / ".venv/bin/python", "-m", "pip", "list", "--format=json", env=env, cwd=clone)
    installed = {package["name"].lower().replace("_", "-") for package in json.loads(listing.stdout)}
    tools = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["dev"]
    assert "pyfuse3" in installed
    assert installed.isdisjoint(re.split(r"[^\w.-]", tool)[0] for tool in tools)


@pytest.mark.skipif(os.getuid() != 0, reason="dropping caches requires root")
def test_bench_on_a_mount(volume: Volume) -> None:
    """scripts/bench --quick reports every rate, in JSON and as a table, and leaves no files behind."""
    report = volume.root / "report.json"
    done = run(ROOT / "scripts" / "bench", "--quick", "--json", report, volume.path, timeout=300)
    results = json.loads(report.read_text(encoding="utf-8"))
    assert results["skipped"] == {}
    assert results["file_system"] == "fuse.dwfs"
    assert len(results["rates"]) >= _ROWS_MIN
    for name, rate in results["rates"].items():
        assert rate > 0, name
        assert name in done.stdout
    assert os.listdir(volume.path) == []
    assert subprocess.run(["findmnt", volume.path], check=False, capture_output=True).returncode == 0
    volume.assert_fsck_clean()


def test_the_monitoring_benchmark_mounts_and_times_both_cases(volumes):
    pairs = {"create": [], "stream": []}
    with ThreadingHTTPServer(("127.0.0.1", 0), monitoring.TraceCollector) as collector:
        (base := volumes().root / "bench").mkdir()
        with monitoring.served(base, collector.server_port, 0.0) as volume:
            monitoring.measure_workloads(volume, 1, pairs)
    assert [len(found) for found in pairs.values()] == [monitoring.CREATE_PAIRS, 1]
