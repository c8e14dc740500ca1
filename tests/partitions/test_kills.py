"""Splits under checksummed load on real daemons, with and without kills."""

import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from random import Random

import pytest

from tests.cluster.ledgers import Ledger
from tests.cluster.mounted import Journal, Mounted
from tests.harness.sizes import size
from tests.mount.volume import dwd, wait_until
from tests.partitions.volumes import digests, fill, group_pid, groups_of, partitioned

pytestmark = [pytest.mark.mount, pytest.mark.slow]


@contextmanager
def load(directories, names):
    """Run a ledger in each of these new partitions. No operation may fail, and every mount must show the result."""
    mounts, journal = [Mounted(one) for one in directories], Journal(fails=frozenset())
    for mounted in mounts:
        mounted.comes()
    ledgers = [
        Ledger(name, journal, mounts[at % len(mounts) :] + mounts[: at % len(mounts)], Random(at))
        for at, name in enumerate(names)
    ]
    for ledger in ledgers:
        ledger.start()
    try:
        yield journal
        done = journal.counts.total()
        wait_until(lambda: journal.violations or journal.counts.total() > done + 50, "the load continues")
    finally:
        for ledger in ledgers:
            ledger.stop()
        assert all(ledger.has_ended(90) for ledger in ledgers)
    assert (journal.violations, journal.failed) == ([], {})
    for ledger in ledgers:
        for directory in directories:
            ledger.check(directory)


@contextmanager
def appenders(paths):
    """Append numbered records through several mounts. Each must be in the file exactly once."""
    stop = threading.Event()

    def append(at):
        with paths[at].open("ab", buffering=0) as file:
            count = 0
            while not stop.wait(0.002):
                file.write(b"%d %d\n" % (at, count))
                count += 1
        return [b"%d %d" % (at, one) for one in range(count)]

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(append, at) for at in range(len(paths))]
        try:
            yield
        finally:
            stop.set()
        written = sorted(record for writer in writers for record in writer.result())
    assert sorted(paths[0].read_bytes().splitlines()) == written


@pytest.mark.duration(25)
def test_applications_notice_no_split_and_no_move(clusters):
    cluster = clusters()
    tops = [partitioned(cluster, 3), cluster.machines[1].mount() / "t"]
    node = cluster.machines[2]
    with load(tops, ("a", "b")):
        (tops[0] / "a" / "log").mkdir()
        with appenders([top / "a" / "log" / "appended" for top in tops]):
            node.ask("partition split", "/t/a")
            node.ask("partition move", "/t/b", "--group", "1")
            node.ask("partition split", "/t/a")
    assert groups_of(node) == {"/t/a": 2, "/t/b": 1}
    cluster.wait_for_soundness()


def _is_settled(node):
    report = node.ask("partition ls", check=False)
    is_moving = any(row["moving_to"] for row in report.get("partitions", ()))
    return "groups" in report and not is_moving and all(row["state"] == "ok" for row in report["groups"])


def _kill_during_move(cluster, node, name, victim, delay_s):
    """Start a move to group 2, and kill a leader after a delay."""
    leaders = {row["id"]: row["leader"] for row in node.ask("partition ls")["groups"]}
    machine = next(one for one in cluster.machines if one.name == leaders[victim])
    pid = group_pid(machine, victim) if victim else None
    with ThreadPoolExecutor() as pool:
        moving = pool.submit(node.ask, "partition move", f"/t/{name}", "--group", "2", check=False)
        time.sleep(delay_s)
        if victim:
            os.kill(pid, signal.SIGKILL)
        else:
            machine.kill()
            with suppress(AssertionError):  # its mount may have started it already
                machine.serve()
        with suppress(AssertionError):  # the command's own node may have been killed
            moving.result()
    wait_until(lambda: _is_settled(node), "the move is completed or canceled", 90)


@pytest.mark.duration(60)
@pytest.mark.timeout(1800)
def test_killing_the_source_the_target_or_the_coordinator_loses_nothing(clusters):
    cluster, draw = clusters(), Random(7)
    tops = [partitioned(cluster, 3), cluster.machines[1].mount() / "t"]
    node, victims = cluster.machines[2], [1, 2, 0] * size(1, 8, "DWFS_KILL_ROUNDS")
    node.ask("balance mode", "manual")
    expected = {name: fill(tops[0] / name) for name in ("one", "two")}
    for name in expected:
        node.ask("partition split", f"/t/{name}")
    for number, victim in enumerate(victims):
        name = f"p{number}"
        with load(tops, (name,)):
            expected[f"{name}/still"] = fill(tops[0] / name / "still")
            took_s = time.monotonic()
            node.ask("partition move", f"/t/{name}", "--group", "1")
            _kill_during_move(cluster, node, name, victim, draw.random() * (time.monotonic() - took_s))
            if groups_of(node)[f"/t/{name}"] == 1:
                node.ask("partition move", f"/t/{name}", "--group", "2")
    for machine in cluster.machines:  # every replica sweeps the bricks when it starts
        machine.stop()
    for machine in cluster.machines:
        dwd("serve", "--background", "--data", machine.data, check=False)
    wait_until(lambda: _is_settled(node), "all groups are back", 90)
    cluster.wait_for_soundness()
    fresh = node.mount() / "t"
    assert {name: digests(fresh / name) for name in expected} == expected
