"""A replica's side of `dwd.partitions.volume_files`: it reads and changes the files of its own group."""

from typing import Final

import attrs
import trio

from dwd.model.errors import BadRequest, DwError
from dwd.model.ids import SessionId
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.partition_ids import partition_of
from dwd.partitions.core.export import page_of
from dwd.statemachine.namespace.partitions import check_served
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.snapshot_table import VERSIONED_TABLES
from dwd.statemachine.schema.store_snapshot import SnapshotStore, snapshot_state
from dwd.storage.files.api import FileApi
from dwd.storage.files.local_session import LocalSession, open_session
from dwd.storage.files.mounts import Mount, Mounts
from dwd.storage.files.reader import FileReader
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import run_periodic
from dwd.wire import group_messages as wire

_PAGE_ROWS: Final = 256
_IDLE_S: Final = 120.0  # a session that is not used for a whole period is closed


@attrs.define(eq=False)
class ReplicaFiles:
    """The handler of file requests. `Mounts` limits the number of sessions."""

    _metadata: Metadata
    _mounts: Mounts
    _files: FileApi
    _reader: FileReader
    _sessions: dict[SessionId, tuple[LocalSession, Mount]] = attrs.field(factory=dict, init=False)
    _used: set[SessionId] = attrs.field(factory=set, init=False)
    _opening: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _snapshot_reader: tuple[int, FileReader] | None = attrs.field(default=None, init=False)

    async def handle(self, request: wire.FileRequest) -> wire.GroupReply:
        """Perform a request. Raises DwError; EREMOTE means that another group has the inode."""
        if isinstance(request, wire.ChangeFiles):
            return wire.Changed(await self._change(request))
        await self._metadata.refresh()
        return self._rows(request) if isinstance(request, wire.ReadRows) else await self._data(request)

    def _rows(self, request: wire.ReadRows) -> wire.Rows:
        state, start, number = self._metadata.state, request.start, keys.number_of(request.start)
        if not start or start[0] not in VERSIONED_TABLES or request.end > keys.rows_of(start[:1], number)[1]:
            raise BadRequest("the range is not within the rows of one inode")
        check_served(state, (number,))
        store = SnapshotStore(state, request.snapshot) if request.snapshot else state.store
        if request.last:
            return wire.Rows(tuple(filter(None, [store.last(start, request.end)])))
        limit = min(request.limit or _PAGE_ROWS, _PAGE_ROWS)
        found = store.range(start, request.end, limit + 1)
        rows = page_of(found, limit)
        remaining = int(next(found, None) is not None)
        listed = [records.ENTRY.decode(raw).number for key, raw in rows if raw and key.startswith(b"D")]
        inodes = [keys.inode(child) for child in listed if state.partitions.serves(partition_of(child))]
        return wire.Rows((*rows, *zip(inodes, store.get_once(inodes), strict=True)), remaining)

    async def _data(self, request: wire.ReadSnapshotData) -> wire.Data:
        state = self._metadata.state
        if self._snapshot_reader is None or self._snapshot_reader[0] != request.snapshot:
            source = snapshot_state(state, request.snapshot) if request.snapshot else state
            self._snapshot_reader = request.snapshot, self._reader.with_state(source)
        length = min(request.length, SEGMENT_BYTES_MAX)
        try:
            data = await self._snapshot_reader[1].read(request.number, request.offset, length)
        except DwError:
            check_served(state, (request.number,))
            raise
        check_served(state, (request.number,))
        return wire.Data(bytes(data))

    async def _change(self, request: wire.ChangeFiles) -> Done:
        if request.operation is not None:
            return await (await self._session(request)).change(request.operation)
        if request.write is not None:
            session = await self._session(request)
            check_served(self._metadata.state, request.write[:1])
            await session.write(*request.write)
        else:
            await self._close(request.session)
        return Done()

    async def _session(self, request: wire.ChangeFiles) -> LocalSession:
        self._used.add(request.session)
        async with self._opening:
            if request.session not in self._sessions:
                services = (self._metadata, self._mounts, self._files)
                self._sessions[request.session] = await open_session(*services, request.label, request.session)
        return self._sessions[request.session][0]

    async def _close(self, session: SessionId) -> None:
        async with self._opening:
            if session in self._sessions:
                await self._mounts.close(self._sessions.pop(session)[1])
        await self._metadata.barrier()

    async def run(self) -> None:
        """Close the sessions of callers that have gone, until cancelled."""
        await run_periodic("idle-sessions", _IDLE_S, self._close_idle, retry_on=DwError)

    async def _close_idle(self) -> None:
        idle, self._used = self._sessions.keys() - self._used, set()
        for session in idle:
            await self._close(session)
