"""Level eventual in a real multi-node region: fsync and close wait for the leader's disk, not for a majority."""

import os
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

import pytest

from dwd.model.ids import InodeNumber
from dwd.statemachine.schema.commands import FileData
from dwd.wire.messages import Logged, Store, Stored
from tests.cluster.machines import Cluster, Machine
from tests.harness.time_limits import HANG_S, time_limit
from tests.integration.mount_client import MountClient
from tests.mount.volume import wait_until
from tests.regions.sites import admit_offline_region

pytestmark = [pytest.mark.cluster, pytest.mark.mount, pytest.mark.slow]

_ACK_TIMEOUT_S: Final = time_limit(5.0)  # no majority exists meanwhile, so a long timeout does not weaken the test
_BLOCKED_S: Final = 0.5  # a hundred times the commit latency


@pytest.fixture(scope="module")
def region() -> Iterator[Cluster]:
    """Three mounted nodes and a directory per level. Reads bypass the leader, since at times there is none."""
    cluster = Cluster(Path(tempfile.mkdtemp(prefix="dwr-")))
    try:
        cluster.begin(3, "--region", "home")
        first = cluster.machines[0]
        admit_offline_region(first.request("region token create")["token"])
        first.request("read-level", "/", "eventual")
        for machine in cluster.machines:
            machine.mount()
        for level in ("eventual", "local"):
            (first.path / level).mkdir()
            first.request("geo level", f"/{level}", level)
        yield cluster
    finally:
        problems = cluster.end()
    assert not problems  # on failure, the directories are kept for inspection
    shutil.rmtree(cluster.root)


def _leader_and_followers(region: Cluster) -> tuple[Machine, list[Machine]]:
    """Return the leader and its followers, once every node can commit a change."""
    for machine in region.machines:
        (machine.path / f"here-{os.urandom(4).hex()}").mkdir()
    leader = region.leader()
    assert leader is not None
    return leader, [machine for machine in region.machines if machine is not leader]


@contextmanager
def _stopped(pids: Sequence[int]) -> Iterator[None]:
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def _create(path: Path) -> int:
    return os.open(path, os.O_CREAT | os.O_RDWR)


def _write_and_finish(file: int, data: bytes, finish: Callable[[int], None]) -> None:
    os.write(file, data)
    finish(file)


def _wait_for(region: Cluster, path: str, content: bytes) -> None:
    files = [machine.path / path for machine in region.machines]
    wait_until(lambda: all(file.exists() and file.read_bytes() == content for file in files), f"all nodes have {path}")


def _assert_only_level_local_needs_a_majority(region: Cluster, writer: Machine, offline: Sequence[Machine]) -> None:
    """Issue all requests concurrently, because a leader without a majority steps down after a second."""
    paths = [
        f"{level}/{operation}-of-{len(region.machines)}"
        for level in ("eventual", "local")
        for operation in ("fsync", "close")
    ]
    files = [_create(writer.path / path) for path in paths]
    with ExitStack() as stack:
        for file in files[::2]:
            stack.callback(os.close, file)
        threads = stack.enter_context(ThreadPoolExecutor(len(files)))
        stack.enter_context(_stopped([machine.pid for machine in offline]))
        operations = zip(files, [os.fsync, os.close] * 2, strict=True)
        futures = [threads.submit(_write_and_finish, file, b"bytes", finish) for file, finish in operations]
        for eventual in futures[:2]:
            eventual.result(_ACK_TIMEOUT_S)
        assert [(writer.path / path).read_bytes() for path in paths[:2]] == [b"bytes"] * 2
        assert not wait(futures[2:], _BLOCKED_S).done
    for local in futures[2:]:
        local.result()
    for path in paths:
        _wait_for(region, path, b"bytes")


def test_without_its_followers_a_leader_acknowledges_at_level_eventual_only(region: Cluster) -> None:
    """The writer can also read its own data."""
    leader, followers = _leader_and_followers(region)
    _assert_only_level_local_needs_a_majority(region, leader, followers)


def _sync_and_close(file: int) -> None:
    try:
        os.fsync(file)
    finally:
        os.close(file)  # otherwise a child process would close it and block on a stopped mount


@pytest.mark.long
def test_a_mount_replays_writes_that_only_the_dead_leader_had(region: Cluster) -> None:
    """The new leader never saw the write. Mounts are stopped so that they do not restart their daemons."""
    leader, followers = _leader_and_followers(region)
    (leader.path / "eventual/kept").touch()
    _wait_for(region, "eventual/kept", b"")
    leader_mount_pid, *follower_mount_pids = (
        machine.mount_pid for machine in (leader, *followers) if machine.mount_pid is not None
    )
    file, pids = _create(leader.path / "eventual/kept"), [machine.pid for machine in followers]
    with ExitStack() as later, ThreadPoolExecutor(1) as thread:
        with _stopped(follower_mount_pids):
            with _stopped(pids):
                thread.submit(_write_and_finish, file, b"acknowledged", _sync_and_close).result(_ACK_TIMEOUT_S)
                later.enter_context(_stopped([leader_mount_pid]))
                leader.kill()
                for pid in pids:
                    os.kill(pid, signal.SIGKILL)  # discards the messages queued in their sockets
            for machine in followers:
                assert machine.daemon is not None
                machine.daemon.wait(HANG_S)
                machine.serve()
        (followers[0].path / "new-lead").mkdir()
        assert (followers[0].path / "eventual/kept").read_bytes() == b""
        leader.serve()
    _wait_for(region, "eventual/kept", b"acknowledged")


@pytest.mark.long
@pytest.mark.parametrize("is_old", [True, False])
def test_an_older_mount_gets_no_early_acknowledgment(region: Cluster, *, is_old: bool) -> None:
    """It would disconnect on receiving a message type that it does not know."""
    leader, followers = _leader_and_followers(region)
    (leader.path / "eventual/old").touch()
    files = (FileData(InodeNumber((leader.path / "eventual/old").stat().st_ino), (), ((0, b"bytes"),)),)
    with closing(MountClient(leader.data)) as client:
        client.takes_logged = not is_old
        client.hello()
        request = client.number()
        with _stopped([machine.pid for machine in followers]):
            sent = client.send(Store(request, client.answered(), files, durable=True))
            time.sleep(_BLOCKED_S / 2)
        assert isinstance(client.wait_for_reply(sent).reply, Stored)
        assert client.pushes == ([] if is_old else [Logged(request)])


@pytest.mark.long
def test_a_follower_relays_the_early_acknowledgment(region: Cluster) -> None:
    """This needs four nodes: with three, the leader and the forwarding follower are already a majority."""
    fourth = region.grow()
    region.wait_for_voters(4)
    fourth.mount()
    _, (follower, *others) = _leader_and_followers(region)
    _assert_only_level_local_needs_a_majority(region, follower, others)
