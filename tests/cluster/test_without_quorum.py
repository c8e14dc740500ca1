"""What an operator asks while nothing can be decided, or while a node hangs: each ends in time, and says why."""

import json
import os
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import pytest

from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import Completed, dwd

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_UNREACHABLE: Final = 5
_ANSWER_S_MAX: Final = 45.0  # on a machine that others use too: 15 to 20 where it is at rest


def _asked(machine: Machine, *words: str) -> tuple[Completed, float]:
    began = time.monotonic()
    done = dwd(*words, "--data", machine.data, "--json", check=False)
    return done, time.monotonic() - began


def _error(asked: tuple[Completed, float]) -> dict[str, Any]:
    """The failure that a command printed, in time."""
    done, seconds = asked
    assert done.returncode == _UNREACHABLE, done
    assert seconds < _ANSWER_S_MAX
    error: dict[str, Any] = json.loads(done.stdout)["error"]
    assert error["fault"]
    assert error["remedy"]
    return error


def test_nothing_waits_for_a_quorum_for_ever(three: Cluster) -> None:
    """With two of three away a change says what is away and what to do; so does fsck of a node that is not served."""
    last, *others = reversed(three.machines)
    for machine in others:
        machine.stop()
    with ThreadPoolExecutor() as pool:
        weighing = pool.submit(_asked, last, "brick", "weigh", "3001", "2")
        checking = pool.submit(_asked, last, "fsck")
        error = _error(weighing.result())
        assert error["code"] == "unreachable"
        assert "brick weigh cannot complete: the cluster has had no leader for" in error["message"]
        assert "node 1 at 127.0.0.1:" in error["message"]
        assert "may still take effect later" in error["message"]
        done, seconds = checking.result()
        assert json.loads(done.stdout)["segments"] == 0
        assert seconds < _ANSWER_S_MAX
    last.stop()
    error = _error(_asked(last, "fsck"))
    assert error["code"] == "unreachable"
    assert "the cluster has had no leader since this node started" in error["message"]
    for machine in three.machines:
        machine.serve()
    three.wait_for_voters(3)


def test_a_leader_that_hangs_is_not_waited_for(three: Cluster) -> None:
    """A verb that is passed on to it is asked of the next leader; fsck says which bricks are away, and ends."""
    leader = three.leader()
    assert leader is not None
    asker = next(machine for machine in three.machines if machine is not leader)
    pid = leader.pid
    os.kill(pid, signal.SIGSTOP)
    try:
        done, seconds = _asked(asker, "node", "ok-to-stop", leader.name)
        assert json.loads(done.stdout).get("ok") in {True, False}, done
        assert seconds < _ANSWER_S_MAX
        done, seconds = _asked(asker, "fsck")
        assert json.loads(done.stdout).get("findings_total", -1) >= 0, done
        assert seconds < 2 * _ANSWER_S_MAX
    except subprocess.TimeoutExpired as late:
        raise AssertionError(f"{late.cmd} hangs") from late
    finally:
        os.kill(pid, signal.SIGCONT)
    three.wait_for_voters(3, asker)
