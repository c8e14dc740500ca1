"""The guarantees of fsync: the log is synced before the reply, and no reply is delayed indefinitely."""

import shutil
import subprocess
from pathlib import Path

import pytest

from dwd.wire.messages import Acknowledged, Barrier, Mutate, Stored
from tests.harness.sizes import size
from tests.harness.time_limits import HANG_S
from tests.integration.conftest import MakeDaemon
from tests.integration.daemon import Daemon
from tests.integration.mount_client import make_file

pytestmark = pytest.mark.disk


def test_a_barrier_makes_acknowledged_changes_durable(daemon: Daemon) -> None:
    client = daemon.client()
    for i in range(100):
        client.make(b"%d" % i)
    records = daemon.statistics()["log.records"]
    client.barrier()
    assert daemon.statistics()["log.synced_records"] >= records


@pytest.mark.long
def test_a_durable_store_is_synced_before_its_reply(daemon: Daemon) -> None:
    """Covers segment and inline data. The daemon's own later records may remain unsynced."""
    client = daemon.client()
    number = client.make(b"f").number
    before = daemon.statistics()
    client.store(number, 0, b"x" * 1000, durable=True)
    after = daemon.statistics()
    assert after["log.syncs"] > before["log.syncs"]
    assert after["log.synced_records"] > before["log.records"]
    client.store_inline(number, 5000, b"y" * 1000, durable=True)
    last = daemon.statistics()
    assert last["log.syncs"] > after["log.syncs"]
    assert last["log.synced_records"] > after["log.records"]


@pytest.mark.long
def test_a_barrier_never_waits_for_the_next_change(daemon: Daemon) -> None:
    """This holds even if a state store flush syncs the log at that moment, and no further sync follows."""
    client = daemon.client()
    client.socket.settimeout(30)
    for i in range(size(150, 400)):
        client.store_inline(client.make(b"%d" % i).number, 0, bytes(40_000))  # so that flushes come often
        client.barrier()


@pytest.mark.skipif(shutil.which("strace") is None, reason="needs strace: apt-get install strace")
def test_the_log_is_fdatasynced_before_the_reply_is_sent(make_daemon: MakeDaemon, tmp_path: Path) -> None:
    """The order of the system calls is observed with strace."""
    trace = tmp_path / "trace"
    wrapper = (
        "strace",
        "-f",
        "--seccomp-bpf",  # stop only at the traced calls; imports make thousands of others
        "-y",
        "-qq",
        "-e",
        "trace=fdatasync,sendto,sendmsg,recvfrom",
        "-s",
        "0",
        "-o",
        str(trace),
    )
    daemon = make_daemon(wrapper=wrapper).start()
    client = daemon.client()
    number = client.make(b"f").number
    for durable in (
        client.barrier,
        lambda: client.store_inline(number, 0, b"x", durable=True),
        lambda: client.store(number, 0, b"x" * 5000, durable=True),
    ):
        client.make(b"before %d" % client.next_request)
        seen = len(trace.read_text())
        durable()
        lines = trace.read_text()[seen:].splitlines()
        synced = [i for i, line in enumerate(lines) if "fdatasync" in line and ".wal>" in line]
        sent = [i for i, line in enumerate(lines) if "send" in line and "= -1" not in line]
        assert synced, lines
        assert synced[0] < sent[-1], lines
    client.close()
    child = subprocess.run(["pgrep", "-P", str(daemon.running.pid)], capture_output=True, text=True, check=True)
    subprocess.run(["kill", child.stdout.strip()], check=True)
    assert daemon.running.wait(HANG_S) == 0


@pytest.mark.long
def test_concurrent_barriers_share_syncs(daemon: Daemon) -> None:
    """Group commit: a hundred barriers at once cost a few syncs."""
    client = daemon.client()
    before = daemon.statistics()["log.syncs"]
    requests: list[Mutate | Barrier] = []
    for i in range(100):
        requests += [client.mutation(make_file(b"%d" % i)), Barrier()]
    replies = [client.wait_for_reply(c).reply for c in client.send_many(requests)]
    assert replies.count(Acknowledged()) == 100
    assert daemon.statistics()["log.syncs"] - before < 40


@pytest.mark.long
def test_a_pipelined_barrier_and_durable_store_both_complete(daemon: Daemon) -> None:
    """The replies may arrive in either order."""
    client = daemon.client()
    number = client.make(b"f").number
    store = client.send(client.store_request(number, 0, b"z" * 10_000, durable=True), b"z" * 10_000)
    barrier = client.send(Barrier())
    assert client.wait_for_reply(barrier).reply == Acknowledged()
    assert isinstance(client.wait_for_reply(store).reply, Stored)
