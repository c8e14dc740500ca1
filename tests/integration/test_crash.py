"""After a SIGKILL at a random moment, all acknowledged changes are present and the volume is consistent."""

import os
import random
import stat
import threading
import time

import attrs
import pytest

from dwd.model.ids import ROOT, InodeNumber
from dwd.statemachine.schema.commands import MakeNode, Unlink
from dwd.wire.messages import Changed, Failed, Stored
from tests.harness.sizes import size
from tests.harness.time_limits import HANG_S, time_limit
from tests.integration.daemon import Daemon
from tests.integration.mount_client import MountClient

ROUNDS = size(6, 20)
LOAD_S = 0.25
IN_FLIGHT = 24


@attrs.define
class ExpectedFile:
    """A file of the workload and its acknowledged state. `number` is None until its creation is acknowledged."""

    name: bytes
    number: InodeNumber | None = None
    data: bytes = b""
    stored: bool = False
    removed: bool | None = None  # None: not requested; False: requested but not acknowledged


class Load:
    """A workload that creates, writes and removes files, with a window of requests in flight."""

    def __init__(self, client: MountClient, seed: int) -> None:
        self.client = client
        self.draw = random.Random(seed)
        self.seed = seed
        self.files: list[ExpectedFile] = []
        self.waiting: dict[int, tuple[str, ExpectedFile]] = {}
        self.answered = 0

    def run(self, seconds: float) -> None:
        """Run until the time is up or the connection is lost."""
        end = time.monotonic() + seconds
        try:
            while time.monotonic() < end:
                while len(self.waiting) < IN_FLIGHT:
                    self.send_random_request()
                self.receive_reply(next(iter(self.waiting)))
        except (ConnectionError, BrokenPipeError):
            return

    def send_random_request(self) -> None:
        """Create a file, or write or remove an existing one."""
        ready = [f for f in self.files[-40:] if f.number is not None and not f.stored and not f.data]
        old = [f for f in self.files[-200:] if f.stored and f.removed is None]
        roll = self.draw.random()
        if ready and roll < 0.4:
            self.send_store(self.draw.choice(ready))
        elif old and roll < 0.5:
            victim = self.draw.choice(old)
            victim.removed = False
            self.remember("unlink", victim, self.client.mutation(Unlink(ROOT, victim.name)))
        else:
            file = ExpectedFile(b"%d-%d" % (self.seed, len(self.files)))
            self.files.append(file)
            mode = stat.S_IFREG | 0o600
            self.remember("make", file, self.client.mutation(MakeNode(ROOT, file.name, InodeNumber(0), mode, 0, 0)))

    def send_store(self, file: ExpectedFile) -> None:
        """Store data of a random size, durably or not."""
        assert file.number is not None
        file.data = self.draw.randbytes(self.draw.choice([10, 3000, 200_000]))
        store = self.client.store_request(file.number, 0, file.data, durable=self.draw.random() < 0.3)
        self.remember("store", file, store, file.data)

    def remember(self, operation: str, file: ExpectedFile, request: object, payload: bytes = b"") -> None:
        """Send a request, and record which file its reply belongs to."""
        self.waiting[self.client.send(request, payload)] = operation, file  # type: ignore[arg-type]

    def receive_reply(self, correlation: int) -> None:
        """Wait for a reply, and update its file's expected state."""
        reply = self.client.wait_for_reply(correlation).reply
        operation, file = self.waiting.pop(correlation)
        assert not isinstance(reply, Failed), reply
        self.answered += 1
        if operation == "make":
            assert isinstance(reply, Changed)
            file.number = reply.done.inodes[0].number
        elif operation == "store":
            assert isinstance(reply, Stored)
            file.stored = True
        else:
            file.removed = True

    def check(self, client: MountClient) -> None:
        """Check that acknowledged changes are present, and that the others are complete or absent."""
        for file in self.files:
            inode = client.lookup(file.name)
            if file.removed:
                assert inode is None, file.name
            if file.removed is not None or file.number is None:
                continue
            assert inode is not None, file.name
            assert inode.number == file.number
            found = client.read_all(file.number)
            assert found == file.data if file.stored else found in (b"", file.data)


@pytest.mark.slow
def test_no_acknowledged_change_is_lost_by_kills(daemon: Daemon) -> None:
    """Each kill hits a busy daemon, and fsck has no findings at the end."""
    loads: list[Load] = []
    acknowledged = interrupted = 0
    session, next_request = os.urandom(16), 1
    for seed in range(ROUNDS):
        client = daemon.client(session, next_request)
        load = Load(client, seed)
        loads.append(load)
        while load.answered <= 20:  # however slow the machine is
            assert daemon.running.poll() is None, daemon.log()
            load.run(0.01)
        kill_delay_s = random.Random(seed).uniform(0.05, LOAD_S)
        timer = threading.Timer(kill_delay_s, daemon.running.kill)
        timer.start()
        load.run(60)
        timer.join()
        daemon.running.wait(HANG_S)
        acknowledged += load.answered
        interrupted += bool(load.waiting)
        daemon.start()
        next_request = client.next_request
        client.close()
        after = daemon.client(session, next_request)
        load.check(after)
        after.close()
    assert interrupted == ROUNDS
    assert acknowledged > 20 * ROUNDS
    last = daemon.client(session, next_request)
    for load in loads:
        load.check(last)
    daemon.assert_fsck_clean()


@pytest.mark.long
@pytest.mark.slow
def test_a_stop_under_load_loses_no_acknowledged_change(daemon: Daemon) -> None:
    """After SIGTERM, the daemon exits with status 0 within five seconds."""
    client = daemon.client()
    load = Load(client, 1)
    while load.answered <= 100:  # however slow the machine is
        assert daemon.running.poll() is None, daemon.log()
        load.run(0.1)
    timer = threading.Timer(1.0, daemon.running.terminate)
    timer.start()
    load.run(20)
    started = time.monotonic()
    timer.join()
    assert daemon.running.wait(HANG_S) == 0, daemon.log()
    assert time.monotonic() - started < time_limit(5)
    assert load.waiting
    daemon.start()
    load.check(daemon.client(client.session, client.next_request))
    daemon.assert_fsck_clean()


@pytest.mark.long
def test_an_idle_stop_is_quick(daemon: Daemon) -> None:
    """A connected mount does not delay it."""
    client = daemon.client()
    for i in range(50):
        client.store(client.make(b"%d" % i).number, 0, b"x" * 10_000)
    assert daemon.stop() < time_limit(3)
    daemon.start()
    daemon.assert_fsck_clean()
