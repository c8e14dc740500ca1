"""Tests of `bench jobs`."""

import json
import os
import subprocess
import sys

import pytest

from scripts.benchmarks import job_steps, jobs, mount, process_usage, systems
from scripts.benchmarks.process_usage import Usage
from tests.unit.scripts.local_system import TINY, local_system
from tests.unit.scripts.lock_files import ROOT


@pytest.mark.slow
def test_every_job_reports_a_rate_processor_time_and_steal_time(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(jobs, "SYSTEMS", {"dwfs-shared": local_system})
    monkeypatch.setattr(job_steps, "QUICK", TINY)
    monkeypatch.setattr(job_steps, "PACKAGES", ("json",))
    monkeypatch.setattr(mount, "DROP_CACHES", tmp_path / "drop_caches")
    monkeypatch.setattr(systems, "isolate_network", lambda: None)
    monkeypatch.setattr(process_usage, "sample", lambda: {1: Usage(1, None, 77)})
    monkeypatch.setattr("os.sync", lambda: None)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    groups, report = ",".join(group for group in job_steps.GROUPS if group != "pgbench"), tmp_path / "report.json"
    assert jobs.main([str(tmp_path), "--quick", "--rounds", "1", "--only", groups, "--json", str(report)]) == 0
    rows = json.loads(report.read_bytes())["runs"]["dwfs-shared"]
    assert [row.partition(":")[2] for row in rows] == [
        "",
        "cpu_us",
        "steal_percent",
        "processes_cpu_us",
        "peak_mib",
    ] * 12
    output = capsys.readouterr().out
    assert "| rsync_files_s | " in output
    assert output.count("| largest process, peak MiB | 77 |") == 2


def test_a_ratio_uses_the_better_peer_of_the_same_round_and_omits_incomplete_rows():
    runs = {
        "dwfs-shared": {"a": [8, 8], "a:cpu_us": [1, 1], "b": [1, 1]},
        "juicefs": {"a": [4, 1], "a:cpu_us": [1, 1], "b": [1]},
        "moosefs": {"a": [1, 16], "a:cpu_us": [1, 1], "b": [1, 1]},
    }
    assert jobs.ratios_to_best_peer(runs, 2) == {"dwfs-shared": {"a": [2, 0.5], jobs.MEAN: pytest.approx([2, 0.5])}}


def test_glusterfs_is_compared_with_the_peers_and_the_encrypted_cluster_with_the_plain_one():
    rates = {"dwfs-cluster": 4, "dwfs-encrypted": 3, "juicefs": 2, "glusterfs": 8}
    runs = {name: {"a": [rates[name]], "a:peak_mib": [1]} for name in jobs.SYSTEMS if name in rates}
    assert jobs.ratios_to_best_peer(runs, 1)["glusterfs"]["a"] == [4]
    assert jobs.encrypted_to_plain(runs, 1) == {"a": [0.75]}
    assert jobs.encrypted_to_plain(runs, 2) == {}


def test_usage_counts_only_the_time_during_the_job():
    before = {1: Usage(10, 5, 50), 2: Usage(10, 5, 50)}
    after = {1: Usage(14, 6, 60), 2: Usage(15, 7, 70), 3: Usage(1, None, 90)}
    assert process_usage.metrics(before, after, 1e6) == {
        process_usage.PROCESSES: 10,
        process_usage.LOOPS: 3,
        process_usage.BUSIEST_LOOP: 2,
        process_usage.PEAK_MEMORY: 90,
    }


def test_a_sample_separates_a_daemons_loop_from_its_threads_and_remembers_freed_memory():
    code = """import threading, time
def work():
    while time.thread_time() < 0.2:
        b"x" * (64 << 20)
(thread := threading.Thread(target=work)).start()
thread.join()
input("done")"""
    argv = [sys.executable, "-c", code, "dwd", "serve"]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as daemon:
        assert daemon.stdout.read(4) == b"done"
        usages = process_usage.sample()
        daemon.communicate(b"\n")
    assert os.getpid() not in usages
    assert usages[daemon.pid].cpu_s - usages[daemon.pid].loop_s > 0.15
    assert usages[daemon.pid].peak_mib > 64


@pytest.mark.long
@pytest.mark.mount
@pytest.mark.disk
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize("name", [jobs.ENCRYPTED, "glusterfs"])
def test_a_real_system_keeps_its_files_and_leaves_no_process(name, tmp_path):
    if missing := jobs.missing_programs(name):
        pytest.skip(f"needs {', '.join(missing)}; run scripts/setup --long-tests")
    code = f"""from pathlib import Path
from scripts.benchmarks import jobs, process_usage, systems
systems.isolate_network()
work, text = Path("{tmp_path}"), "plain words " * 100_000
first, second = paths = systems.directories(work, "a", "b")
with jobs.SYSTEMS["{name}"](work, paths):
    (first / "file").write_text(text)
with jobs.SYSTEMS["{name}"](work, paths):
    assert (second / "file").read_text() == text
    print(sum(usage.loop_s is not None for usage in process_usage.sample().values()))
systems.wait_for(lambda: not process_usage.sample(), "every process to end")"""
    daemons = int(subprocess.check_output([sys.executable, "-c", code], env=os.environ | {"PYTHONPATH": str(ROOT)}))
    if name == jobs.ENCRYPTED:
        assert daemons == 3
        assert not any(b"plain words" in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    else:
        assert [path.stat().st_size // 100_000 for path in tmp_path.glob("brick?/file")] == [3] * 6
        assert (tmp_path / "state/vols/bench").is_dir()
