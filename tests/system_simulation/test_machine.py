"""The simulated machine behaves as Linux does, in the respects on which the results of a run depend."""

import ast
import errno
import os
import socket
import sqlite3
import threading
import time
from pathlib import Path

import pytest

from dwd.system.net.tls_stream import GONE_S, tune
from tests.system_simulation.deployment import start_region
from tests.system_simulation.faults import blocked
from tests.system_simulation.inspection import inside, record_daemons
from tests.system_simulation.machine import native
from tests.system_simulation.machine.disks import ROOT, Disk
from tests.system_simulation.machine.network import NETWORK
from tests.system_simulation.machine.scheduler import Process, now, sleep
from tests.system_simulation.nodes import Region, new_host
from tests.system_simulation.scripted import simulated

_SOURCE = Path(__file__).parents[2]


def _connected():
    """Return both ends of a connection, each in a process of its own host."""
    hosts, ends = (new_host("client", ""), new_host("server", "")), {}

    def serve():
        listener = socket.socket()
        listener.bind((hosts[1].address, 1))
        listener.listen()
        ends["server"] = listener.accept()[0]
        time.sleep(1000)

    def dial():
        time.sleep(0.1)
        ends["client"] = socket.create_connection((hosts[1].address, 1))
        time.sleep(1000)

    processes = Process(hosts[0], "client", dial), Process(hosts[1], "server", serve)
    sleep(1)
    return ends["client"], ends["server"], processes


@simulated
def test_a_sender_blocks_when_the_receiver_does_not_read():
    client, server, _ = _connected()
    client.setblocking(False)
    assert client.send(bytes(2 * NETWORK.buffer_bytes)) == NETWORK.buffer_bytes
    sleep(1)
    with pytest.raises(BlockingIOError):
        client.send(b"x")
    assert server.recv(10) == bytes(10)
    assert client.send(bytes(20)) == 10


@simulated
def test_data_waits_out_a_partition_unless_the_connection_has_a_timeout():
    client, server, (first, second) = _connected()
    with blocked([(first.host, second.host)]):
        client.send(b"late")
        server.send(b"on time")
        assert client.recv(10) == b"on time"
        sleep(60)
    assert server.recv(10) == b"late"
    tune(server)
    began = now()
    with blocked([(first.host, second.host)]), pytest.raises(TimeoutError):
        server.recv(1)
    assert GONE_S <= now() - began < GONE_S + 1


@simulated
def test_a_kill_closes_connections_and_runs_no_cleanup():
    client, _, (_, server) = _connected()
    server.exit(-9)
    assert client.recv(1) == b""
    steps = []

    def main():
        try:
            threading.Event().wait()
        finally:
            steps.append("cleanup")

    process = Process(server.host, "victim", main)
    sleep(1)
    process.exit(-9)
    sleep(1)
    assert not steps


@simulated
def test_a_kill_keeps_committed_rows_and_frees_the_database():
    path = Disk(ROOT / "disk", 1 << 20, 0.001).path / "db"

    def main():
        connection = sqlite3.connect(path, isolation_level=None)
        connection.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (v); INSERT INTO t VALUES (1)")
        connection.executescript("BEGIN; INSERT INTO t VALUES (2)")
        time.sleep(1000)

    process = Process(new_host("host", ""), "writer", main)
    sleep(1)
    process.exit(-9)
    assert Path(f"{path}-wal").stat().st_size
    connection = sqlite3.connect(path)
    connection.execute("INSERT INTO t VALUES (3)")
    assert connection.execute("SELECT v FROM t").fetchall() == [(1,), (3,)]


@simulated
def test_a_paused_process_does_nothing_while_its_clock_runs():
    times = []

    def main():
        while True:
            times.append(time.monotonic())
            time.sleep(1)

    process = Process(new_host("host", ""), "ticker", main)
    sleep(0.5)
    process.pause()
    sleep(10)
    process.resume()
    sleep(0.1)
    assert [round(later - times[0], 1) for later in times] == [0, 10.5]


@simulated
def test_disks_fill_hang_and_fail():
    disk, results = Disk(ROOT / "disk", 1 << 20, 0.001), []
    disk.leave_free(4096)
    with pytest.raises(OSError, match="No space"):
        (disk.path / "file").write_bytes(bytes(8192))

    def sync():
        descriptor = os.open(disk.path / "file", os.O_WRONLY)
        os.fsync(descriptor)
        results.append(now())
        disk.replace()
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            os.fsync(descriptor)

    disk.is_hung = True
    process = Process(new_host("host", ""), "syncer", sync)
    sleep(50)
    disk.recover()
    assert process.wait() == 0
    assert results[0] >= 50
    assert not list(disk.path.iterdir())


@simulated
def test_a_function_can_run_inside_a_daemon():
    record_daemons()
    region = start_region(Region("east"), 3)
    assert [inside(node.daemon, lambda services: services.consensus.leads) for node in region.nodes].count(True) == 1


def test_the_simulated_byte_path_has_the_methods_of_the_native_one():
    stub = ast.parse((_SOURCE / "dwd/system/native/_native.pyi").read_text())
    declared = {found.name: found.body for found in stub.body if isinstance(found, ast.ClassDef)}
    for replacement in native.SIMULATED:
        for method in declared[replacement.__name__]:
            code = getattr(replacement, method.name).__code__
            expected = [argument.arg for argument in (*method.args.posonlyargs, *method.args.args)]
            assert list(code.co_varnames[: code.co_argcount]) == expected


def test_the_product_does_not_know_of_the_simulation():
    sources = (path for package in ("dwd", "dwfs") for path in (_SOURCE / package).rglob("*.py"))
    assert [path for path in sources if any(word in path.read_text() for word in ("greenlet", "system_simul"))] == []
