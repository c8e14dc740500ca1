"""A page of figures when all is wrong at once."""

import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dwd.model.ids import BrickId
from tests.cluster.machines import Cluster, Machine
from tests.integration.lost_segments import LOST, lose_segments
from tests.mount.volume import environment, run, wait_until

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]

_ANSWER_S_MAX = 8.0  # must not wait for the hung disk or for a leader
_SCAN_S_MAX = 300.0  # the scan of all segments is time-sliced, and takes minutes on a busy machine
_LAST = 2  # node
_TRIES = 10  # each of which is to be in time


@pytest.fixture
def cluster(clusters: Callable[[], Cluster]) -> Iterator[tuple[Cluster, Path]]:
    """Two nodes, the last of which has a brick on a disk that can go bad, and the file that says how bad it is."""
    made = clusters()
    made.begin(1)
    last = made.machine()
    for folder in (made.root / "folder", last.bricks[1]):
        folder.mkdir()
    argv = [sys.executable, "-m", "tests.mount.bad_disk", "folder", last.bricks[1].name, "fault"]  # no name of ours
    with subprocess.Popen(argv, cwd=made.root, env=environment()) as bad:
        wait_until(last.bricks[1].is_mount, "the disk is mounted", 20)
        last.join(made.machines[0].token())
        last.serve()
        made.wait_for_voters(2)
        yield made, made.root / "fault"
        (made.root / "fault").unlink(missing_ok=True)
        for machine in made.machines:
            machine.stop()
        run("umount", last.bricks[1])
        bad.wait(20)


def test_a_page_when_all_is_wrong(cluster: tuple[Cluster, Path]) -> None:
    """100,000 segments are lost, a brick hangs, and the other node is gone: what is left still answers in a second."""
    nodes, fault = cluster
    other, last = nodes.machines
    (last.mount() / "file").write_bytes(b"x" * 300_000)
    last.unmount()
    for machine in nodes.machines:
        machine.stop()
        lose_segments(machine.data, BrickId(999))
    for machine in nodes.machines:
        machine.launch()
    for machine in nodes.machines:
        machine.wait_until_there()
    wait_until(lambda: _has_found_them(last), "the last one leads and has found them", _SCAN_S_MAX)
    fault.write_text("hang")
    stuck = threading.Thread(target=lambda: last.ask("scrub start", check=False))
    stuck.start()
    wait_until(fault.with_suffix(".met").exists, "a read hangs", 60)
    other.kill()
    wait_until(lambda: 'code="DWFS_NO_LEADER"} 1.0' in _page(last), "nobody leads", 60)
    took = sorted(_seconds(last) for _ in range(_TRIES))
    assert took[-1] < _ANSWER_S_MAX, took
    fault.unlink()
    stuck.join()
    other.serve()


def _has_found_them(machine: Machine) -> bool:
    """Poll slowly, because each page takes time from the scan. Leadership can move meanwhile, so check it each time."""
    time.sleep(1)
    return _leads(machine) and f'code="DWFS_SEGMENTS_LOST"}} {LOST}.0' in _page(machine)


def _leads(machine: Machine) -> bool:
    """Who leads looks for what is lost."""
    if machine.ask("node ls", check=False)["leader"] == _LAST:
        return True
    machine.ask("node transfer", str(_LAST), check=False)
    return False


def _page(machine: Machine) -> str:
    with urllib.request.urlopen(machine.ask("status", check=False)["metrics"], timeout=30) as answer:
        text: str = answer.read().decode()
    return text


def _seconds(machine: Machine) -> float:
    address = machine.ask("status", check=False)["metrics"]
    began = time.monotonic()
    with urllib.request.urlopen(address, timeout=30) as answer:
        assert f'code="DWFS_SEGMENTS_LOST"}} {LOST}.0'.encode() in answer.read()
    return time.monotonic() - began
