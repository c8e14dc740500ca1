"""An admin server for a stub node, and a raw client."""

import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import trio
import trio.testing

from dwd.codec.frame import FrameReader, encode_header
from dwd.model.credentials import Peer
from dwd.model.errors import BrickFault, DataBusy
from dwd.model.identity import Role
from dwd.servers.admin.server import AdminGateway, BoundAdminCommand, ShowProgress, bind
from dwd.system.net.unix_listener import open_listener, peer_of
from dwd.system.runtime.stall_timeout import StallTimeout
from dwd.wire.admin.protocol import (
    AdminReply,
    AuditRecord,
    Progress,
    decode_reply,
    encode_call,
)
from dwd.wire.admin.registry import (
    FSCK,
    STATISTICS,
    STOP,
    FsckRequest,
    StatisticsRequest,
    StopRequest,
)
from dwd.wire.admin.reports import FsckReport, StatisticsReport, StopReport

SOCKET = "dwd.sock"


@attrs.define(eq=False)
class Node:
    """A stub daemon that serves only the admin socket."""

    directory: Path
    audit: list[AuditRecord]
    wait: trio.Event
    cancelled: trio.Event
    stalled: str = ""

    def serve(self) -> tuple[BoundAdminCommand, ...]:
        return (
            bind(STATISTICS, self.statistics),
            bind(STOP, self.stop),
            bind(FSCK, self.fsck),
        )

    async def statistics(self, request: StatisticsRequest, _: ShowProgress) -> StatisticsReport:
        if request.component == "busy":
            raise DataBusy("declined")
        if request.component == "huge":
            return StatisticsReport(values={"x" * 2_000_000: 1})
        return StatisticsReport(values={f"{request.component}.records": 7})

    async def stop(self, _request: StopRequest, _: ShowProgress) -> StopReport:
        await self.wait.wait()
        return StopReport(was_running=True, pid=os.getpid())

    async def fsck(self, request: FsckRequest, show: ShowProgress) -> FsckReport:
        show(Progress(1, 2, "shards", "reading"))
        try:
            await self.wait.wait()
        except trio.Cancelled:
            self.cancelled.set()
            raise
        if request.metadata_only:
            raise BrickFault("brick 3 is gone")
        return FsckReport(
            inodes=1, entries=1, extents=0, segments=0, shards=0, bytes_verified=0, findings_total=0, findings=()
        )


@asynccontextmanager
async def running(
    directory: Path,
    *,
    owner_uid: int = -1,
    peer: Callable[[trio.SocketStream], Peer] = peer_of,
    role_of: Callable[[str], Awaitable[Role]] | None = None,
) -> AsyncIterator[Node]:
    """Run an admin gateway for a stub node."""
    node = Node(directory, [], trio.Event(), trio.Event())
    gateway = AdminGateway(
        node.serve(),
        owner_uid=owner_uid,
        peer_of=peer,
        audit=node.audit.append,
        wall_clock_ns=lambda: 42,
        stall_timeout=StallTimeout(lambda: node.stalled),
        role_of=role_of,
        observers=(),
        guards=(),
    )
    async with open_listener(directory, SOCKET) as listener, trio.open_nursery() as nursery:
        nursery.start_soon(gateway.run, listener)
        yield node
        nursery.cancel_scope.cancel()


@attrs.define(eq=False)
class Client:
    """A raw admin client that can also violate the protocol."""

    stream: trio.SocketStream
    reader: FrameReader = attrs.field(factory=FrameReader)

    async def send(self, correlation: int, body: bytes, claimed: int | None = None) -> None:
        await self.stream.send_all(encode_header(correlation, len(body) if claimed is None else claimed, 0) + body)

    async def answers(self, count: int) -> list[tuple[int, AdminReply]]:
        found: list[tuple[int, AdminReply]] = []
        while len(found) < count:
            received = await self.stream.socket.recv_into(self.reader.space())
            assert received, "the daemon hung up"
            found += [(frame.correlation, decode_reply(frame.body)) for frame in self.reader.received(received)]
        return found

    async def hung_up(self) -> bool:
        try:
            return await self.stream.receive_some() == b""
        except trio.BrokenResourceError:
            return True


@asynccontextmanager
async def connect(directory: Path) -> AsyncIterator[Client]:
    """Connect a client to the admin socket."""
    async with await trio.open_unix_socket(str(directory / SOCKET)) as stream:
        yield Client(stream)


def statistics(component: str = "wal") -> bytes:
    """Return an encoded statistics call."""
    return encode_call(STATISTICS, StatisticsRequest(component=component))
