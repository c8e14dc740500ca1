"""Tests of the benchmark dispatcher, the mount workloads and the benchmark command lines."""

import json
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from scripts.benchmarks import mount, peers, systems, workloads
from scripts.benchmarks.labels import label
from tests.harness.sizes import sampled

BENCH = Path(__file__).parents[3] / "scripts" / "bench"
ALIASES = {name: name for name in ("cluster", "cores", "graph", "growth", "leases", "peers", "regions")}
ALIASES |= {"healing": "repair", "watching": "monitoring"}
NAMES = [
    "mount",
    "deployments",
    "jobs",
    "regulated",
    "warmup",
    "takeover",
    "many_mounts",
    "overheads",
    "nodes",
    "compare",
    "workloads",
    "sparse",
    "audit",
    "snapshots",
    "undo",
    "backup",
    "upgrade",
    "gateway",
    "encryption",
    "anomalies",
    "balancer",
    "partitions",
    "sql",
    "external",
    "client_selection",
    "capacity",
    *ALIASES.values(),
]
SMALL = ["create_s", "write4k_s", "create_write4k_s", "stat_s", "read4k_warm_s", "list_s", "rename_s", "unlink_s"]


@pytest.fixture(autouse=True)
def keep_caches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Prevent the workloads from dropping the caches of the test machine."""
    monkeypatch.setattr(mount, "DROP_CACHES", Path("/nonexistent/drop_caches"))
    monkeypatch.setattr("os.sync", lambda: None)


@pytest.fixture
def echoing_bench(tmp_path: Path) -> Path:
    """Return a copy of the dispatcher whose setup script installs an interpreter that prints its arguments."""
    scripts = tmp_path / "scripts"
    scripts.mkdir()
    (scripts / "bench").write_bytes(BENCH.read_bytes())
    (scripts / "setup").write_text(
        f"#!/bin/sh\n[ $1 = --dev ] || exit 1\n"
        f"mkdir -p {tmp_path}/.venv/bin\nln -s /bin/echo {tmp_path}/.venv/bin/python\n"
    )
    for script in scripts.iterdir():
        script.chmod(0o755)
    return scripts / "bench"


def run(*argv: str | Path) -> subprocess.CompletedProcess[str]:
    """Run a command and capture its output."""
    return subprocess.run(argv, check=False, capture_output=True, text=True, timeout=60)


def test_quick_workloads_report_every_row_and_clean_up(tmp_path: Path) -> None:
    """Every row has a rate or a reason for being skipped, and no files remain."""
    scale = mount.Scale(files=3, stream_mib=1, seconds=0.02)
    results = mount.measure(tmp_path, ["small", "stream", "db"], scale, 2)
    assert list(results.runs) == [*SMALL, "write_stream_MBs", "read_stream_warm_MBs", "sqlite_tx_s"]
    assert all(len(runs) == 2 and min(runs) > 0 for runs in results.runs.values())
    assert results.skipped == dict.fromkeys(["read4k_cold_s", "read_stream_cold_MBs"], mount.NEEDS_ROOT)
    assert list(tmp_path.iterdir()) == []


def test_fio_rows_are_skipped_without_fio(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without fio, each fio row is skipped with an installation hint."""
    monkeypatch.setenv("PATH", str(tmp_path))
    results = mount.measure(tmp_path, ["fio"], mount.QUICK, 1)
    names = ["randread4k_cold_iops", "randwrite4k_iops", "write4k_fsync_iops"]
    assert (results.runs, results.skipped) == ({}, dict.fromkeys(names, "requires fio: apt-get install fio"))


def test_a_short_read_aborts_the_run(tmp_path: Path) -> None:
    files = mount.SmallFiles(tmp_path, 1)
    (tmp_path / "a0").write_bytes(b"x")
    with pytest.raises(SystemExit, match="has 1 bytes instead of 4096"):
        files.each("a", files.read)()


def test_the_table_shows_a_range_only_for_several_rounds() -> None:
    """One round has no range; several have their median, minimum and maximum."""
    once = mount.Results({"create_s": [1234.56]}, {"read4k_cold_s": "x"})
    assert once.table().splitlines()[1:] == [
        f"{'create_s':24}{'1,234.6':>12}",
        f"{'read4k_cold_s':24}     skipped: x",
    ]
    thrice = mount.Results({"create_s": [3.0, 1.0, 2.0]}, {})
    assert thrice.table().splitlines()[1] == f"{'create_s':24}{'2.0':>12}{'1.0':>12}{'3.0':>12}"


@pytest.mark.parametrize("argv", [["/nonexistent"], [".", "--only", "small,nonsense"], [".", "--repeat", "0"]])
def test_bad_arguments(argv: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    """Invalid arguments produce a usage error before anything is measured."""
    with pytest.raises(SystemExit, match="2"):
        mount.main(argv)
    assert "usage: bench" in capsys.readouterr().err


@pytest.mark.parametrize("name", sampled(NAMES, 20))
def test_every_benchmark_has_help(name: str) -> None:
    """Each benchmark starts through the dispatcher and offers --json."""
    done = run(BENCH, name, "--help")
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith(f"usage: bench {name} ")
    assert "--json FILE" in done.stdout


@pytest.mark.parametrize("argv", [[], ["--help"]])
def test_listing(argv: list[str]) -> None:
    """The dispatcher lists each benchmark on one line."""
    done = run(BENCH, *argv)
    assert done.returncode == 0
    assert sorted(line.split()[0] for line in done.stdout.splitlines() if line.startswith("  ")) == sorted(NAMES)


def test_an_unknown_benchmark_is_a_usage_error() -> None:
    """A word that is neither a benchmark nor a path is a usage error."""
    done = run(BENCH, "nonsense")
    assert done.returncode == 2
    assert "unknown benchmark 'nonsense'" in done.stderr


@pytest.mark.parametrize("argv", [["."], ["/nonexistent"], ["--quick", "cluster"]])
def test_mount_is_the_default(echoing_bench: Path, argv: list[str]) -> None:
    """An option or a path selects `mount`, and the development dependencies are installed first."""
    assert run(echoing_bench, *argv).stdout.split() == ["-P", "-m", "scripts.benchmarks.mount", *argv]


@pytest.mark.parametrize(("alias", "name"), ALIASES.items())
def test_aliases(echoing_bench: Path, alias: str, name: str) -> None:
    """Each bench_NAME command is a link that selects its benchmark."""
    link = echoing_bench.with_name(f"bench_{alias}")
    link.symlink_to(BENCH.with_name(link.name).readlink())
    assert run(link, "x").stdout.split() == ["-P", "-m", f"scripts.benchmarks.{name}", "x"]


def test_cold_command_and_json(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """`workloads` runs the --cold command, and writes the same rates that it prints."""
    monkeypatch.setattr(mount, "DROP_CACHES", tmp_path / "drop_caches")
    monkeypatch.setattr(mount, "FULL", replace(mount.FULL, files=2))
    monkeypatch.setattr(workloads, "exit_on_sigterm", lambda: None)
    report, marker = tmp_path / "report.json", tmp_path / "cold"
    workloads.main([str(tmp_path), "--only", "small", "--cold", f"touch {marker}", "--json", str(report)])
    assert marker.exists()
    assert json.loads(capsys.readouterr().out) == json.loads(report.read_bytes())


def test_the_peers_benchmark_accepts_the_positional_form(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The form PEERS DIR JSON -- OPTION... adds the dwfs volumes to the selected peers."""
    monkeypatch.setattr("shutil.which", lambda program: program)
    args = peers.parse(["peers.py", str(tmp_path), "out.json", "--", "--peer", "native", "--quick"])
    assert (args.directory, args.json, args.quick) == (tmp_path, Path("out.json"), True)
    assert args.peer == ["native", "dwfs", "dwfs-none", "empty"]


def test_seaweedfs_without_micromamba(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error names the missing program."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    with pytest.raises(SystemExit, match="micromamba is required"):
        systems.install_seaweedfs()


def test_labels() -> None:
    """A label keeps the variable parts of its key; a key without a label is shown unchanged."""
    assert label("commit of three, p99") == "commit, 3 nodes, p99"
    assert label("creates, group of 3") == "creates, 3-node cluster"
    assert label("create_s") == "create_s"
