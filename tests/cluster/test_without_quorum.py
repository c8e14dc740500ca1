"""Admin commands finish in time, with a reason, when there is no quorum or a node hangs."""

import json
import os
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import pytest

from tests.cluster.machines import Cluster, Machine
from tests.harness.time_limits import time_limit
from tests.mount.volume import Completed, dwd, wait_until

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]

_UNREACHABLE: Final = 5
_REPLY_TIMEOUT_S: Final = 45.0  # allows for a shared machine; 15 to 20 on an idle one


def _run_timed(machine: Machine, *arguments: str) -> tuple[Completed, float]:
    began = time.monotonic()
    done = dwd(*arguments, "--data", machine.data, "--json", check=False)
    return done, time.monotonic() - began


def _error(result: tuple[Completed, float]) -> dict[str, Any]:
    """Return the error that a command printed, and check that it finished in time."""
    done, seconds = result
    assert done.returncode == _UNREACHABLE, done
    assert seconds < time_limit(_REPLY_TIMEOUT_S)
    error: dict[str, Any] = json.loads(done.stdout)["error"]
    assert error["fault"]
    assert error["remedy"]
    return error


def test_commands_time_out_without_a_quorum(three_nodes: Cluster) -> None:
    """With two of three nodes down, the error names them and the remedy. So does an offline fsck."""
    last, *others = reversed(three_nodes.machines)
    wait_until(lambda: len(last.request("brick ls", check=False).get("bricks", ())) == 6, "all bricks are registered")
    brick = str(max(row["id"] for row in last.request("brick ls", check=False)["bricks"]))
    last.request("snapshot ls")  # brings the node's own state up to date
    for machine in others:
        machine.stop()
    with ThreadPoolExecutor() as pool:
        weighing = pool.submit(_run_timed, last, "brick", "weigh", brick, "2")
        checking = pool.submit(_run_timed, last, "fsck")
        error = _error(weighing.result())
        assert error["code"] == "unreachable"
        assert "brick weigh cannot complete: the cluster has had no leader for" in error["message"]
        assert "node 1 at 127.0.0.1:" in error["message"]
        assert "may still take effect later" in error["message"]
        done, seconds = checking.result()
        assert json.loads(done.stdout)["segments"] == 0
        assert seconds < time_limit(_REPLY_TIMEOUT_S)
    last.stop()
    error = _error(_run_timed(last, "fsck"))
    assert error["code"] == "unreachable"
    assert "the cluster has had no leader since this node started" in error["message"]
    for machine in three_nodes.machines:
        machine.serve()
    three_nodes.wait_for_voters(3)


def test_commands_do_not_wait_for_a_hung_leader(three_nodes: Cluster) -> None:
    """A forwarded command is retried on the next leader, and fsck finishes despite the unreachable bricks."""
    leader = three_nodes.leader()
    assert leader is not None
    follower = next(machine for machine in three_nodes.machines if machine is not leader)
    pid = leader.pid
    os.kill(pid, signal.SIGSTOP)
    try:
        done, seconds = _run_timed(follower, "node", "ok-to-stop", leader.name)
        assert json.loads(done.stdout).get("ok") in {True, False}, done
        assert seconds < time_limit(_REPLY_TIMEOUT_S)
        done, seconds = _run_timed(follower, "fsck")
        assert json.loads(done.stdout).get("findings_total", -1) >= 0, done
        assert seconds < time_limit(2 * _REPLY_TIMEOUT_S)
    except subprocess.TimeoutExpired as timeout:
        raise AssertionError(f"{timeout.cmd} hangs") from timeout
    finally:
        os.kill(pid, signal.SIGCONT)
    three_nodes.wait_for_voters(3, follower)
