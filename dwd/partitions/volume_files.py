"""The files of all groups as one tree, for the commands that compare and copy them.

Each call goes to the group that serves its inode, and follows a partition that moves.
"""

import errno
import logging
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from itertools import islice
from typing import Final, TypeVar

import attrs
import trio

from dwd.codec.buffer_pool import Buffer
from dwd.model.bounded_map import BoundedMap
from dwd.model.cluster_version import BOUNDED_COMMANDS
from dwd.model.errors import DwError, NamespaceRefusal, Unreachable
from dwd.model.ids import InodeNumber, NodeId, SessionId
from dwd.model.partition_ids import ROOT_GROUP, partition_of
from dwd.partitions.ports import GroupCalls, GroupLog, ReplyT
from dwd.statemachine.namespace.partitions import MOVED
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.snapshot_table import VERSIONED_TABLES
from dwd.statemachine.schema.state import State
from dwd.storage.files.local_session import new_session_id
from dwd.system.runtime.concurrency import map_concurrently
from dwd.system.runtime.waiting import Backoff
from dwd.wire import group_messages as wire
from dwd.wire.messages import Mutation

_log = logging.getLogger("dwd.partitions")
_MOVE_S_MAX: Final = 30.0
_RETRY_S: Final = (0.02, 0.5)
_LISTED_MAX: Final = 16_384
_CLOSE_S_MAX: Final = 10.0

_T = TypeVar("_T")


@attrs.define(eq=False)
class VolumeFiles:
    """The access of one command. It keeps to one replica of each group, so that it reads what it has written."""

    _root: GroupLog
    _calls: GroupCalls
    _nodes: dict[int, NodeId] = attrs.field(factory=dict, init=False)

    async def request(self, number: int, request: wire.FileRequest, reply: type[ReplyT]) -> ReplyT:
        """Send a request to the group that serves an inode. Raises DwError."""
        deadline, backoff = trio.current_time() + _MOVE_S_MAX, Backoff(*_RETRY_S)
        while trio.current_time() < deadline:
            record = self._root.state.partitions.by_id.get(partition_of(number))
            group = ROOT_GROUP if record is None else record.group
            node = self._nodes.get(group) or self._nodes.setdefault(group, await self._calls.pick(group))
            try:
                return await self._calls.request(group, node, request, reply)
            except NamespaceRefusal as refusal:
                if refusal.number != MOVED:
                    raise
            await trio.sleep(backoff.next_s())
        raise Unreachable(f"partition {partition_of(number)} is between groups; see `dwd partition ls`")

    async def query(self, old: int, new: int, query: Callable[[State, State], _T]) -> _T:
        """Run a query in a thread on two snapshots, given by volume id, or 0 for the current files."""
        volume = self._root.state.store.get(keys.VOLUME)
        is_supported = self._root.state.version >= BOUNDED_COMMANDS
        before, after = (State(_Rows(self, each, volume), assumes_tombstones=is_supported) for each in (old, new))
        return await trio.to_thread.run_sync(query, before, after)

    async def read(self, snapshot: int, number: InodeNumber, offset: int, length: int) -> Buffer:
        """Read at most one segment's length of a file in a snapshot."""
        return (await self.request(number, wire.ReadSnapshotData(snapshot, number, offset, length), wire.Data)).data

    async def sync(self) -> None:
        """Make the changes so far durable, as the end of any session does."""
        async with self.session("sync"):
            pass

    @asynccontextmanager
    async def session(self, label: str) -> AsyncIterator["VolumeSession"]:
        """Open a session. Its changes are durable when the block ends normally."""
        closing = wire.ChangeFiles(new_session_id(), label)

        async def close(group: int) -> None:
            await self._calls.request(group, self._nodes[group], closing, wire.Changed)

        try:
            yield VolumeSession(self, closing.session, label)
        except BaseException:
            try:
                with trio.move_on_after(_CLOSE_S_MAX, shield=True):
                    await map_concurrently(self._nodes, close)
            except DwError as failure:
                _log.warning("the session of the %s is left to expire: %s", label, failure)
            raise
        await map_concurrently(self._nodes, close)


@attrs.frozen
class VolumeSession:
    """Like `LocalSession`, for all groups. It has the same id in each, so its unnamed files survive a move."""

    _files: VolumeFiles
    _id: SessionId
    _label: str

    async def change(self, operation: Mutation) -> Done:
        """Apply a namespace change. Raises DwError."""
        number = getattr(operation, "parent", 0) or getattr(operation, "number", 0)
        return (
            await self._files.request(number, wire.ChangeFiles(self._id, self._label, operation), wire.Changed)
        ).done

    async def write(self, number: InodeNumber, offset: int, data: Buffer) -> None:
        """Add at most one segment within the quota. Raises DwError."""
        request = wire.ChangeFiles(self._id, self._label, write=(number, offset, bytes(data)))
        await self._files.request(number, request, wire.Changed)


@attrs.frozen
class _Rows:
    """A read-only `Store` with the inodes, entries, attributes and extents of all groups, for a trio worker thread."""

    _files: VolumeFiles
    _snapshot: int
    _volume: bytes | None
    _listed: BoundedMap[bytes, bytes | None] = attrs.Factory(lambda: BoundedMap(_LISTED_MAX))  # inodes of entries

    def _fetch(
        self, start: bytes, end: bytes, limit: int, *, last: bool = False
    ) -> tuple[list[tuple[bytes, bytes]], int]:
        if start[0] not in VERSIONED_TABLES or start >= end:
            return [], 0
        request = wire.ReadRows(self._snapshot, start, end, limit, last)
        page = trio.from_thread.run(self._files.request, keys.number_of(start), request, wire.Rows)
        for key, raw in page.rows:
            if key >= end:
                self._listed[key] = raw
        return [(key, raw) for key, raw in page.rows if key < end and raw is not None], page.remaining

    def get(self, key: bytes) -> bytes | None:
        known = self._volume if key == keys.VOLUME else self._listed.get(key)
        return known or dict(self._fetch(key, key + b"\1", 1)[0]).get(key)

    def get_once(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return list(map(self.get, keys))

    def put(self, key: bytes, value: bytes) -> None:  # noqa: ARG002 - required by Store
        self.delete(key)

    def delete(self, key: bytes) -> None:  # noqa: ARG002 - required by Store
        raise NamespaceRefusal(errno.EROFS)

    def range(self, start: bytes, end: bytes, limit: int = 0) -> Iterator[tuple[bytes, bytes]]:
        return islice(self._pages(start, end, limit), limit or None)

    def _pages(self, start: bytes, end: bytes, limit: int) -> Iterator[tuple[bytes, bytes]]:
        while True:
            rows, remaining = self._fetch(start, end, limit)
            yield from rows
            if not remaining:
                return
            start = rows[-1][0] + b"\1"  # names have no zero byte, which in table o would sort among the row's versions

    def last(self, start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        return next(iter(self._fetch(start, end, 1, last=True)[0]), None)
