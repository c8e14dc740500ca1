"""A session for changes that the daemon makes to files on an operator's behalf.

It is admitted like a mount, so other mounts give up their caches and see its changes.
"""

import secrets
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

import attrs
import trio

from dwd.codec.buffer_pool import Buffer
from dwd.model.cluster_version import NEWEST
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber, RequestNumber, SessionId
from dwd.model.limits import INLINE_BYTES_MAX
from dwd.statemachine.namespace import quotas
from dwd.statemachine.schema.commands import FileData
from dwd.statemachine.schema.outcomes import Done, Outcome, Refused
from dwd.statemachine.schema.retention_commands import PlaceHold, Retain
from dwd.storage.consensus.leader_term import ANYBODYS
from dwd.storage.files.api import FileApi
from dwd.storage.files.mounts import Mount, Mounts
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.request_numbers import RequestSequence
from dwd.storage.metadata.routing import SessionOperation
from dwd.storage.segments.segments import new_buffer
from dwd.wire.messages import PROTOCOL_VERSION, FlushRequested, Hello, Mutate, Mutation, Push, Recall, Store

_SESSION_BYTES: Final = 16
_CLOSE_S: Final = 10.0  # after this, the session expires like that of a dead mount


@attrs.define(eq=False)
class _Pending:
    """One request (`dwd.storage.files.api.PendingRequest`), whose work runs in the caller's task."""

    work: list[Awaitable[None]] = attrs.field(factory=list)
    outcome: Outcome | None = None
    changed: trio.Event = attrs.field(factory=trio.Event)

    def finish(self, outcome: Outcome) -> None:
        self.outcome = outcome
        self.changed.set()

    def start(self, work: Awaitable[None]) -> None:
        self.work.append(work)
        self.changed.set()

    def hold(self) -> Callable[[], None]:
        return lambda: None

    def applied(self) -> None:
        pass

    async def result(self) -> Done:
        while self.outcome is None:
            if self.work:
                await self.work.pop()
            else:
                self.changed = trio.Event()
                await self.changed.wait()
        if isinstance(self.outcome, Refused):
            raise NamespaceRefusal(self.outcome.number)
        return self.outcome


class LocalSession:
    """An open session. It buffers and caches nothing, so it answers a recall at once."""

    def __init__(self, metadata: Metadata, files: FileApi, session: SessionId) -> None:
        self.id: Final = session
        self._writing = Counter[int]()  # bytes in flight, by quota
        self.mount: Mount | None = None
        self._metadata = metadata
        self._files = files
        self._numbers = RequestSequence()

    def push(self, message: Push) -> None:
        """Handle a notification (`dwd.storage.files.mounts.MountPeer`)."""
        if self.mount is not None and isinstance(message, Recall):
            self.mount.recalled.set()
        elif self.mount is not None and isinstance(message, FlushRequested):
            self.mount.flushed = message.number

    def disconnect(self) -> None:
        """Do nothing: the requests of a closed session are refused."""

    async def change(self, operation: Mutation) -> Done:
        """Apply a namespace change. Raises NamespaceRefusal, NoSpace, Overloaded."""
        return await self._request(
            lambda number, pending: self._files.change(
                self.id, Mutate(number, self._numbers.answered, operation), pending
            )
        )

    async def seal(self, operation: Retain | PlaceHold) -> Done:
        """Seal inodes, after recalling the leases on them. Raises NamespaceRefusal, Overloaded."""
        return await self._request(
            lambda number, pending: self._files.submit(
                SessionOperation(operation, self.id, number, self._numbers.answered, ANYBODYS), pending.finish
            )
        )

    async def write(self, number: InodeNumber, offset: int, data: Buffer) -> None:
        """Add at most one segment within the quota. Raises NamespaceRefusal, NoSpace, BrickFault, Overloaded."""
        inode = self._metadata.state.inode(number)
        self._writing[inode.project] += len(data)
        try:
            quotas.check_growth(self._metadata.state, inode, self._writing[inode.project])
            await self._store(number, offset, data)
        finally:
            self._writing[inode.project] -= len(data)

    async def _store(self, number: InodeNumber, offset: int, data: Buffer) -> None:
        length = len(data) if len(data) > INLINE_BYTES_MAX else 0
        payload = new_buffer(length)
        payload[:length] = data[:length]
        file = FileData(number, ((offset, length, 0),)) if length else FileData(number, inline=((offset, bytes(data)),))
        await self._request(
            lambda request, pending: self._files.store(
                self.id, Store(request, self._numbers.answered, (file,), durable=False), payload, length, pending
            )
        )

    async def _request(self, submit: Callable[[RequestNumber, _Pending], object]) -> Done:
        if self._metadata.is_behind:
            await self._metadata.catch_up()
        await trio.lowlevel.checkpoint()
        number, pending = self._numbers.take(), _Pending()
        try:
            submit(number, pending)
            self._metadata.pump()
            return await pending.result()
        finally:
            self._numbers.finish(number)


def new_session_id() -> SessionId:
    """Return an id that no session has had."""
    return SessionId(secrets.token_bytes(_SESSION_BYTES))


async def open_session(
    metadata: Metadata, mounts: Mounts, files: FileApi, label: str, session_id: SessionId
) -> tuple[LocalSession, Mount]:
    """Open a session, which the caller ends with `Mounts.close`."""
    session = LocalSession(metadata, files, session_id)
    hello = Hello(PROTOCOL_VERSION, session.id, label, RequestNumber(1), (), version=NEWEST)
    session.mount, _ = await mounts.hello(session, hello)
    return session, session.mount


@asynccontextmanager
async def local_session(metadata: Metadata, mounts: Mounts, files: FileApi, label: str) -> AsyncIterator[LocalSession]:
    """Open a session. Its changes are durable when the block ends normally."""
    session, mount = await open_session(metadata, mounts, files, label, new_session_id())
    try:
        yield session
        await metadata.barrier()
    finally:
        with trio.move_on_after(_CLOSE_S, shield=True):
            await mounts.close(mount)
