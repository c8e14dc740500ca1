"""The daemon behavior that the engine relies on, tested on a real daemon and on the unit tests' fake."""

import errno
import stat
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber, SessionId
from dwd.model.inode import Inode
from dwd.statemachine.schema.commands import FileData, MakeNode, SetAttributes, Unlink
from dwd.wire.messages import Barrier, Found, GetInode, Lookup, Push, Release, Space, VolumeSpace, Welcome
from dwfs.client.client import Client
from dwfs.client.fd_poller import FdPoller
from dwfs.client.handshake import ClientOptions
from dwfs.client.replies import expect
from tests.harness.time_limits import HANG_S
from tests.integration.daemon import Daemon
from tests.unit.dwfs.engine.fake_client import FakeClient

_SEGMENT = 200_000


class _NullObserver:
    """An observer that ignores all events."""

    def holding(self) -> tuple[InodeNumber, ...]:
        return ()

    def welcomed(self, welcome: Welcome) -> None:
        pass

    def pushed(self, push: Push) -> None:
        pass

    def abandoned(self) -> None:
        pass


async def _no_daemon() -> None:
    raise AssertionError("the daemon is already running")


@asynccontextmanager
async def connected(daemon: Daemon | None) -> AsyncIterator[Client]:
    """Yield the fake client, or a client of a real daemon."""
    if daemon is None:
        yield FakeClient()
        return
    options = ClientOptions(daemon.data / "mount.sock", SessionId(b"c" * 16), "/m", HANG_S, _no_daemon)
    client = Client(options, _NullObserver(), FdPoller())
    async with trio.open_nursery() as nursery:
        await nursery.start(client.run)
        yield client
        nursery.cancel_scope.cancel()


@pytest.fixture(params=["fake", pytest.param("real", marks=pytest.mark.slow)], name="daemon")
def a_daemon(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Daemon | None]:
    """A running daemon, or None for the fake."""
    if request.param == "fake":
        yield None
        return
    daemon = Daemon(tmp_path / "data")
    daemon.start()
    yield daemon
    daemon.end()


async def _make(client: Client, name: bytes = b"file") -> Inode:
    node = MakeNode(ROOT, name, InodeNumber(0), stat.S_IFREG | 0o640, 5, 6)
    return (await client.mutate(node)).inodes[0]


async def _find(client: Client, number: InodeNumber) -> Inode | None:
    return expect(await client.call(GetInode(number)), Found).inode


async def test_a_created_file_is_found_by_name_and_by_number(daemon: Daemon | None) -> None:
    """The daemon chooses the number, and the new inode comes first in the reply."""
    async with connected(daemon) as client:
        created = await _make(client)
        assert (created.mode, created.uid, created.gid, created.links) == (stat.S_IFREG | 0o640, 5, 6, 1)
        assert created.number > ROOT
        assert expect(await client.call(Lookup(ROOT, b"file")), Found).inode == created
        assert await _find(client, created.number) == created
        assert expect(await client.call(Lookup(ROOT, b"none")), Found).inode is None


async def test_a_posix_error_is_a_refusal_with_its_errno(daemon: Daemon | None) -> None:
    """The refused operation changes nothing."""
    async with connected(daemon) as client:
        created = await _make(client)
        with pytest.raises(NamespaceRefusal) as raised:
            await _make(client)
        assert raised.value.number == errno.EEXIST
        assert await _find(client, created.number) == created


@pytest.mark.parametrize("durable", [False, True])
async def test_stored_data_is_read_back(durable: bool, daemon: Daemon | None) -> None:
    """Covers inline and segment data. The reply has the updated inode, with the requested times."""
    async with connected(daemon) as client:
        number = (await _make(client)).number
        payload = bytes(range(250)) * (_SEGMENT // 250)
        files = (FileData(number, ((10, _SEGMENT, 0),), (), 77),)
        stored = await client.store(files, [payload[:1000], memoryview(payload)[1000:]], durable=durable)
        assert (stored.inodes[0].size, stored.inodes[0].mtime) == (_SEGMENT + 10, 77)
        stored = await client.store((FileData(number, (), ((0, b"inline"),), 78, 79),), [], durable=durable)
        assert (stored.inodes[0].mtime, stored.inodes[0].atime) == (78, 79)
        assert stored.available > 0
        assert bytes(await client.read(number, 0, 12)) == b"inline\0\0\0\0\0\1"
        assert bytes(await client.read(number, _SEGMENT, 100)) == payload[-10:]
        assert bytes(await client.read(number, _SEGMENT + 10, 100)) == b""


async def test_truncating_down_and_up_leaves_zeros(daemon: Daemon | None) -> None:
    async with connected(daemon) as client:
        number = (await _make(client)).number
        await client.store((FileData(number, (), ((0, b"content"),)),), [], durable=False)
        for size in (3, 6):
            done = await client.mutate(SetAttributes(number, size=size))
            assert done.inodes[0].size == size
        assert bytes(await client.read(number, 0, 100)) == b"con\0\0\0"


async def test_an_orphan_lives_until_it_is_released(daemon: Daemon | None) -> None:
    """The reply to the unlink lists the orphan."""
    async with connected(daemon) as client:
        number = (await _make(client)).number
        await client.store((FileData(number, (), ((0, b"content"),)),), [], durable=False)
        assert (await client.mutate(Unlink(ROOT, b"file"))).orphans == (number,)
        assert bytes(await client.read(number, 0, 100)) == b"content"
        await client.call(Release((number,)))
        with trio.fail_after(HANG_S):
            while await _find(client, number) is not None:  # noqa: ASYNC110  the other process sets no event of ours
                await trio.sleep(0.01)
        stored = await client.store((FileData(number, (), ((0, b"late"),)),), [], durable=False)
        assert stored.inodes == ()


async def test_barrier_and_volume_space_requests_succeed(daemon: Daemon | None) -> None:
    async with connected(daemon) as client:
        await client.call(Barrier())
        space = expect(await client.call(VolumeSpace()), Space)
        assert 0 < space.available <= space.total
