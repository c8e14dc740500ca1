"""Level Eventual in a real region of several nodes: fsync and close need the leader's disk, and no majority."""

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
from tests.integration.mount_client import MountClient
from tests.mount.volume import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_SOON_S: Final = 5.0  # no majority is there meanwhile, so how soon says nothing
_LONG_S: Final = 0.5  # a hundred times what a commit takes


@pytest.fixture(scope="module")
def region() -> Iterator[Cluster]:
    """Three nodes, each mounted, and a directory of each level. Reads ask no leader: there will be none at times."""
    cluster = Cluster(Path(tempfile.mkdtemp(prefix="dwr-")))
    try:
        cluster.begin(3, "--region", "home")
        first = cluster.machines[0]
        first.ask("region token create")
        first.ask("read-level", "/", "eventual")
        for machine in cluster.machines:
            machine.mount()
        for level in ("eventual", "local"):
            (first.path / level).mkdir()
            first.ask("geo level", f"/{level}", level)
        yield cluster
    finally:
        problems = cluster.end()
    assert not problems  # the folders stay, for whoever looks into them
    shutil.rmtree(cluster.root)


def _parts(region: Cluster) -> tuple[Machine, list[Machine]]:
    """Who leads, and the others, when all of them follow it."""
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


def _new(path: Path) -> int:
    return os.open(path, os.O_CREAT | os.O_RDWR)


def _written(file: int, data: bytes, end: Callable[[int], None]) -> None:
    os.write(file, data)
    end(file)


def _wait_for(region: Cluster, path: str, content: bytes) -> None:
    files = [machine.path / path for machine in region.machines]
    wait_until(lambda: all(file.exists() and file.read_bytes() == content for file in files), f"all have {path}")


def _what_waits_for_a_majority(region: Cluster, at: Machine, away: Sequence[Machine]) -> None:
    """All of it is asked at once, for a leader without a majority gives up after a second."""
    paths = [
        f"{level}/{end}-of-{len(region.machines)}" for level in ("eventual", "local") for end in ("fsync", "close")
    ]
    files = [_new(at.path / path) for path in paths]
    with ExitStack() as stack:
        for file in files[::2]:
            stack.callback(os.close, file)
        threads = stack.enter_context(ThreadPoolExecutor(len(files)))
        stack.enter_context(_stopped([machine.pid for machine in away]))
        ends = zip(files, [os.fsync, os.close] * 2, strict=True)
        asked = [threads.submit(_written, file, b"bytes", end) for file, end in ends]
        for eventual in asked[:2]:
            eventual.result(_SOON_S)
        assert [(at.path / path).read_bytes() for path in paths[:2]] == [b"bytes"] * 2
        assert not wait(asked[2:], _LONG_S).done
    for local in asked[2:]:
        local.result()
    for path in paths:
        _wait_for(region, path, b"bytes")


def test_without_its_followers_a_leader_acknowledges_at_level_eventual_only(region: Cluster) -> None:
    """And who has written reads it."""
    leader, followers = _parts(region)
    _what_waits_for_a_majority(region, leader, followers)


def _sync_and_close(file: int) -> None:
    try:
        os.fsync(file)
    finally:
        os.close(file)  # else a child of ours would close it, and wait for a mount that is stopped


def test_what_only_a_dead_leader_had_comes_from_its_mount(region: Cluster) -> None:
    """The others choose a leader that has never heard of it. Mounts are stopped lest they start their daemons."""
    leader, followers = _parts(region)
    (leader.path / "eventual/kept").touch()
    _wait_for(region, "eventual/kept", b"")
    own, *others = (machine.mount_pid for machine in (leader, *followers) if machine.mount_pid is not None)
    file, pids = _new(leader.path / "eventual/kept"), [machine.pid for machine in followers]
    with ExitStack() as later, ThreadPoolExecutor(1) as thread:
        with _stopped(others):
            with _stopped(pids):
                thread.submit(_written, file, b"acknowledged", _sync_and_close).result(_SOON_S)
                later.enter_context(_stopped([own]))
                leader.kill()
                for pid in pids:
                    os.kill(pid, signal.SIGKILL)  # with what waits in their sockets
            for machine in followers:
                assert machine.daemon is not None
                machine.daemon.wait(10)
                machine.serve()
        (followers[0].path / "new-lead").mkdir()
        assert (followers[0].path / "eventual/kept").read_bytes() == b""
        leader.serve()
    _wait_for(region, "eventual/kept", b"acknowledged")


@pytest.mark.parametrize("is_old", [True, False])
def test_an_older_mount_is_told_nothing_early(region: Cluster, *, is_old: bool) -> None:
    """It would hang up on a word that it does not know."""
    leader, followers = _parts(region)
    (leader.path / "eventual/old").touch()
    files = (FileData(InodeNumber((leader.path / "eventual/old").stat().st_ino), (), ((0, b"bytes"),)),)
    with closing(MountClient(leader.data)) as client:
        client.takes_logged = not is_old
        client.hello()
        request = client.number()
        with _stopped([machine.pid for machine in followers]):
            asked = client.send(Store(request, client.answered(), files, durable=True))
            time.sleep(_LONG_S / 2)
        assert isinstance(client.answer_to(asked).reply, Stored)
        assert client.pushes == ([] if is_old else [Logged(request)])


@pytest.mark.long
def test_a_follower_passes_the_word_on(region: Cluster) -> None:
    """Of four nodes: of three, the leader and the one that asks it are a majority."""
    fourth = region.grow()
    region.wait_for_voters(4)
    fourth.mount()
    _, (follower, *others) = _parts(region)
    _what_waits_for_a_majority(region, follower, others)
