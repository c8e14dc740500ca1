"""Tests of `bench compare`: its workloads, the handling of failures, the ratios and the chart."""

import json
import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from pathlib import Path

import pytest

from scripts.benchmarks import compare, graph, mount, ratios, systems, timed_rows
from scripts.benchmarks.mount import Results, Row
from scripts.benchmarks.timed_rows import Setting
from tests.unit.scripts.local_system import TINY, local_system


def broken_system(_work: Path, _paths: Sequence[Path]) -> nullcontext[None]:
    """Fail to start."""
    raise SystemExit("no server")


@pytest.mark.long
def test_a_run_continues_after_a_system_fails_to_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Every row of the working systems has a rate per round, and the results can be drawn."""
    working = dict.fromkeys([ratios.SHARED, ratios.REGIONS], local_system)
    monkeypatch.setattr(compare, "SYSTEMS", {ratios.CLUSTER: broken_system, **working})
    monkeypatch.setattr(compare, "STEP_TIMEOUT", 6000)
    monkeypatch.setattr(timed_rows, "QUICK", TINY)
    monkeypatch.setattr(mount, "DROP_CACHES", tmp_path / "drop_caches")
    monkeypatch.setattr(systems, "isolate_network", lambda: None)
    monkeypatch.setattr("os.sync", lambda: None)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    groups, report = ",".join(group for group in timed_rows.GROUPS if group != "pgbench"), tmp_path / "report.json"
    options = ["--quick", "--rounds", "2", "--file-size", "1", "--only", groups, "--json", str(report)]
    assert compare.main([str(tmp_path), *options]) == 1
    results = json.loads(report.read_bytes())
    assert results["failures"] == {
        ratios.CLUSTER: [f"{stage}: no server" for stage in ("preparation", "round 1", "round 2")]
    }
    assert [len(rates) for rates in results["runs"][ratios.SHARED].values()] == [2] * 24
    assert list(results["ratios"]["replica / primary"]["rows"]) == ["stat_s", "read4k_warm_s"]
    printed = capsys.readouterr().out
    monkeypatch.setattr("sys.argv", ["graph", str(report), str(tmp_path / "chart.svg")])
    graph.main()
    assert printed.startswith(capsys.readouterr().out)
    assert "relative to dwfs with two mounts" in (tmp_path / "chart.svg").read_text()


def test_a_hung_step_keeps_its_earlier_rows(tmp_path: Path) -> None:
    """The step's process is killed at the timeout."""

    def hang(_: Setting) -> Iterator[Row]:
        yield "pid", os.getpid()
        signal.pause()

    results = Results({}, {})
    assert compare.run_step(hang, Setting([tmp_path], tmp_path, TINY), results, 1) == "timed out after 1 s"
    with pytest.raises(ProcessLookupError):
        os.kill(int(results.runs["pid"][0]), 0)


def test_ratios() -> None:
    """Each row is divided by its own best peer, which is never GlusterFS, and a row without a baseline is left out."""
    found = ratios.compare(
        {
            ratios.SHARED: {"create_s": 80, "sqlite_tx_s": 9, "stat_s": 9, "first_list_s": 5},
            "moosefs": {"create_s": 10, "sqlite_tx_s": 10, "stat_s": 1},
            "seaweedfs": {"create_s": 20, "stat_s": 10},
            "glusterfs": {"create_s": 1000},
        }
    )
    assert list(found) == [ratios.BEST_PEER]
    assert found[ratios.BEST_PEER] == {
        "baselines": ["seaweedfs", "moosefs"],
        "rows": {"create_s": 4, "sqlite_tx_s": 0.9, "stat_s": 0.9},
        "geometric_mean": pytest.approx((4 * 0.9 * 0.9) ** (1 / 3)),
        "mean_target": 1.5,
        "rows_below_target": ["sqlite_tx_s"],
    }
