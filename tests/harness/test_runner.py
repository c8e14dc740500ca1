"""The plugins that isolate, schedule and resume tests, each in a pytest process of its own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.machines import Cluster
from tests.harness.scheduling import NO_CLUSTER_VARIABLE
from tests.mount.volume import wait_until_ended

ROOT = Path(__file__).parents[2]
RECORDING = """import os, pytest
def record(*words):
    with open("record", "a") as file:
        print(*words, file=file)
"""
INTERRUPTED = """
def test_first():
    record("first")
    assert not os.path.exists("failing")
def test_second():
    record("second")
    if not os.path.exists("interrupted"):
        os.mkdir("interrupted")
        os.killpg(0, 9)
"""


@pytest.fixture
def run_tests(tmp_path):
    """Return a function that runs pytest with one plugin, and returns its result and what the tests recorded."""

    def run(plugin, files, *arguments, **variables):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(RECORDING + text)
        (tmp_path / "record").write_text("")
        done = subprocess.run(
            [sys.executable, "-m", "pytest", "-p", "xdist.plugin", "-p", f"tests.harness.{plugin}", *arguments],
            cwd=tmp_path,
            env={"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"} | variables,
            capture_output=True,
            text=True,
            check=False,
            start_new_session=True,
        )
        return done, (tmp_path / "record").read_text().splitlines()

    return run


def test_the_suite_loads_the_plugins_and_none_that_repeats_failures(pytestconfig):
    has_plugin = pytestconfig.pluginmanager.has_plugin
    assert all(has_plugin(f"tests.harness.{name}") for name in ("isolation", "resuming", "scheduling", "tiers"))
    assert not any(map(has_plugin, ("rerunfailures", "flaky", "pytest-retry")))


@pytest.mark.skipif(os.getuid() != 0, reason="creating a mount namespace requires root")
def test_each_worker_has_its_own_mount_namespace(run_tests):
    files = {"test_namespace.py": "def test(): record(os.readlink('/proc/self/ns/mnt'))"}
    _, namespaces = run_tests("isolation", files, "-n2", "--dist=each")
    assert len({*namespaces, os.readlink("/proc/self/ns/mnt")}) == 3


@pytest.mark.skipif(os.getuid() != 0, reason="creating a mount namespace requires root")
def test_the_processes_of_a_killed_run_end_with_it(run_tests):
    text = "def test(): record(os.posix_spawn('/bin/sleep', ['sleep', '9999'], {}, setsid=True)); os.killpg(0, 9)"
    done, (pid,) = run_tests("isolation", {"test_killed.py": text})
    assert done.returncode == -9
    wait_until_ended(int(pid))


@pytest.mark.parametrize(("cores", "queues"), [(2, 1), pytest.param(4, 2, marks=pytest.mark.long)])
def test_one_worker_for_every_two_cores_runs_clusters(run_tests, cores, queues):
    text = "@pytest.fixture\ndef sites(): ...\ndef test_regions(sites, worker_id): record(worker_id)\ndef test(): ..."
    files = {f"test_{number}.py": text for number in range(8)}
    _, workers = run_tests("scheduling", files, "-nauto", "--dist=loadgroup", DWFS_TEST_CORES=str(cores))
    assert (len(workers), len(set(workers))) == (8, queues)


def test_a_test_outside_the_queues_cannot_start_a_cluster(tmp_path, monkeypatch):
    monkeypatch.setenv(NO_CLUSTER_VARIABLE, "1")
    with pytest.raises(AssertionError, match="marker `cluster`"):
        Cluster(tmp_path).machine()


def test_the_tiers_select_by_area_and_marker(run_tests):
    files = {
        "tests/unit/test_rule.py": "def test(): record('rule')\n@pytest.mark.mount\ndef test_mount(): record('mount')",
        "tests/cluster/test_path.py": "def test(): record('main')\n@pytest.mark.long\ndef test_long(): record('long')",
    }
    assert run_tests("tiers", files, "-m", "deterministic")[1] == ["rule"]
    assert run_tests("tiers", files)[1] == ["main", "rule", "mount"]
    assert run_tests("tiers", files, "tests/cluster", DWFS_TEST_LONG="1")[1] == ["main", "long"]


def test_a_killed_long_run_resumes_and_keeps_its_failures(run_tests, tmp_path):
    def run(*arguments):
        return run_tests("resuming", {"tests/test_run.py": INTERRUPTED}, *arguments, DWFS_TEST_LONG="1")

    (tmp_path / "failing").touch()
    assert run()[1] == ["first", "second"]
    (tmp_path / "failing").unlink()
    done, recorded = run("-n1")
    assert (done.returncode, recorded) == (1, ["second"])
    assert "FAILED before the interruption: tests/test_run.py::test_first" in done.stdout
    done, recorded = run()
    assert (done.returncode, recorded) == (0, ["first", "second"])


@pytest.mark.parametrize(("edit", "arguments"), [("# changed", ()), ("", ("--restart",))])
def test_a_long_run_restarts_after_a_change_or_on_request(run_tests, edit, arguments):
    run_tests("resuming", {"tests/test_run.py": INTERRUPTED}, DWFS_TEST_LONG="1")
    done, recorded = run_tests("resuming", {"tests/test_run.py": INTERRUPTED + edit}, *arguments, DWFS_TEST_LONG="1")
    assert (done.returncode, recorded) == (0, ["first", "second"])
