"""Tests of `bench jobs`."""

import json

import pytest

from scripts.benchmarks import job_steps, jobs, mount, systems
from tests.unit.scripts.local_system import TINY, local_system


@pytest.mark.slow
def test_every_job_reports_a_rate_processor_time_and_steal_time(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(jobs, "SYSTEMS", {"dwfs-shared": local_system})
    monkeypatch.setattr(job_steps, "QUICK", TINY)
    monkeypatch.setattr(job_steps, "PACKAGES", ("json",))
    monkeypatch.setattr(mount, "DROP_CACHES", tmp_path / "drop_caches")
    monkeypatch.setattr(systems, "isolate_network", lambda: None)
    monkeypatch.setattr("os.sync", lambda: None)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    groups, report = ",".join(group for group in job_steps.GROUPS if group != "pgbench"), tmp_path / "report.json"
    assert jobs.main([str(tmp_path), "--quick", "--rounds", "1", "--only", groups, "--json", str(report)]) == 0
    rows = json.loads(report.read_bytes())["runs"]["dwfs-shared"]
    assert [row.partition(":")[2] for row in rows] == ["", "cpu_us", "steal_percent"] * 12
    assert "| rsync_files_s | " in capsys.readouterr().out


def test_a_ratio_uses_the_better_peer_of_the_same_round_and_omits_incomplete_rows():
    runs = {
        "dwfs-shared": {"a": [8, 8], "a:cpu_us": [1, 1], "b": [1, 1]},
        "juicefs": {"a": [4, 1], "a:cpu_us": [1, 1], "b": [1]},
        "moosefs": {"a": [1, 16], "a:cpu_us": [1, 1], "b": [1, 1]},
    }
    assert jobs.ratios_to_best_peer(runs, 2) == {"dwfs-shared": {"a": [2, 0.5], jobs.MEAN: pytest.approx([2, 0.5])}}
