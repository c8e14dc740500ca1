"""A daemon in memory, in place of the client: the real state machine answers, and a test may hold stores back.

What nobody waits for (tell) it does as late as it can: right before the next request, or after a while.

tests/contract/test_daemon_client.py holds it against a real daemon.
"""

import errno
import os
from collections import deque
from collections.abc import Callable, Sequence

import trio
from msgspec.structs import replace

from dwd.model.errors import DwError, NamespaceRefusal
from dwd.model.ids import InodeNumber, RequestNumber, SessionId
from dwd.model.inode import Inode
from dwd.statemachine.namespace.allocation import find_data
from dwd.statemachine.namespace.queries import list_directory, list_hashes
from dwd.statemachine.schema.commands import (
    AppendData,
    FileData,
    LeaveWhiteout,
    MakeNode,
    OpenSession,
    Reap,
    StoreData,
    TakeNumbers,
)
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.wire import messages as wire
from dwfs.client.calls import Call
from dwfs.client.client import Client, EarlyAckCallback, NamespaceOperation
from tests.unit.statemachine.volume import Volume

GIB = 1 << 30
_PAGE_ENTRIES = 2


class FakeClient(Client):
    """What the engine sees of the wire."""

    def __init__(self) -> None:
        self.session = os.urandom(16)
        self.told: deque[tuple[NamespaceOperation, int, Callable[[Call], None]]] = deque()  # not done yet
        self.volume = Volume()
        self.asked: list[wire.Request] = []
        self.asked_ahead: list[wire.Read] = []  # by who did not wait for them
        self.stores: list[tuple[tuple[FileData, ...], int, bool]] = []  # files, bytes of the payload, durable
        self.available = GIB
        self.failures: deque[DwError] = deque()  # of the next stores
        self.unreachable: DwError | None = None  # of every call but a store
        self.open = trio.Event()  # stores wait for it
        self.open.set()
        self.is_eventual = False  # stores that wait are said to be logged
        self.arriving = trio.Event()  # answers about inodes are on their way until then
        self.arriving.set()
        self.declines: deque[DwError] = deque()  # what becomes of the next that nobody waits for
        self.leaves_whiteouts = True
        self.seed_of_hashes = self.volume.state.volume.seed
        self.surveys: deque[tuple[Call, wire.Hashes]] = deque()  # answers that a test is to deliver
        self.is_away = False
        self.connections = 1
        self.is_deaf = False  # no directory may be asked for
        self.slow_reads: list[Call] | None = None  # if a list: reads ahead are not answered, and are put here

    async def call(  # noqa: PLR0911 - one per request
        self, request: wire.Request, payload: Sequence[bytes | memoryview] = (), *, patient: bool = False
    ) -> wire.Reply:
        await trio.lowlevel.checkpoint()
        self.asked.append(request)
        if self.unreachable is not None:
            raise self.unreachable
        self.catch_up()
        match request:
            case wire.GetInode(number=number):
                return await self._arrived(wire.Found(self._inode(number)))
            case wire.Lookup(parent=parent, name=name):
                return await self._arrived(wire.Found(self._volume.find(name, parent)))
            case wire.GetXattr(number=number, name=name):
                return wire.Value(self._xattr(number, name))
            case wire.FindData(number=number, offset=offset):
                return wire.DataRun(*find_data(self._volume.state, self._volume.inode(number), offset))
            case wire.VolumeSpace():
                return wire.Space(GIB, self.available, 1)
            case wire.Release(numbers=numbers):
                self._volume.do(Reap(numbers))
                return wire.Acknowledged()
            case wire.Barrier() | wire.Recalled():
                return wire.Acknowledged()
            case _:
                raise AssertionError(f"the fake does not know {request}")

    async def read(self, number: InodeNumber, offset: int, length: int) -> memoryview:
        await trio.lowlevel.checkpoint()
        self.asked.append(wire.Read(number, offset, length))
        self.catch_up()
        return memoryview(self._volume.read(number, offset, length))

    @property
    def volume(self) -> Volume:
        """As it is when all that was told is done."""
        self.catch_up()
        return self._volume

    @volume.setter
    def volume(self, volume: Volume) -> None:
        self._volume = volume
        self.requests = 0
        volume.do(OpenSession(SessionId(self.session), "/mnt"))

    @property
    def is_connected(self) -> bool:
        return not self.is_away

    async def mutate(self, operation: NamespaceOperation) -> Done:
        await trio.lowlevel.checkpoint()
        if self.unreachable is not None:
            raise self.unreachable
        self.catch_up()
        return self._do(operation, 0)

    def tell(self, operation: NamespaceOperation, stamp: int, heard: Callable[[Call], None], *, at_once=False) -> None:
        self.told.append((operation, stamp, heard))

    def catch_up(self) -> None:
        """Do what was told, and answer."""
        while self.told:
            operation, stamp, heard = self.told.popleft()
            call = Call(0, wire.Barrier(), [], 0.0, 0.0, 0)
            try:
                if self.declines:
                    raise self.declines.popleft()
                call.reply = wire.Changed(self._do(operation, stamp))
            except DwError as error:
                call.failure = error
            heard(call)

    def _do(self, operation: NamespaceOperation, stamp: int) -> Done:
        if isinstance(operation, TakeNumbers | LeaveWhiteout) or (
            isinstance(operation, MakeNode) and not operation.number
        ):
            operation = replace(operation, number=self._volume.next_number)
        self.requests += 1
        outcome = self._volume.outcome(operation, self.session, self.requests, self.requests - 1, stamp)
        if isinstance(outcome, Refused):
            raise NamespaceRefusal(outcome.number)
        return outcome

    def send_told(self) -> None:
        """Nothing is held back here."""

    async def store(
        self,
        files: tuple[FileData, ...],
        payload: Sequence[bytes | memoryview],
        *,
        durable: bool,
        logged: EarlyAckCallback = None,
    ) -> wire.Stored:
        self.catch_up()
        self._say(logged)
        await self.open.wait()
        if len(self.stores) % 2:
            self.catch_up()  # a store may be overtaken by what was told after it, or not
        if self.failures:
            raise self.failures.popleft()
        return self._store(files, b"".join(payload), durable=durable)

    async def append(self, file: FileData, payload: Sequence[bytes], *, durable: bool) -> wire.Stored:
        await trio.lowlevel.checkpoint()
        self.catch_up()
        if self.failures:
            raise self.failures.popleft()
        return self._store((file,), b"".join(payload), durable=durable, kind=AppendData)

    def _store(self, files: tuple[FileData, ...], data: bytes, *, durable: bool, kind=StoreData) -> wire.Stored:
        self.stores.append((files, len(data), durable))
        self._volume.do(kind(self._volume.segment(data) if data else None, files))
        inodes = (self._inode(file.number) for file in files)
        return wire.Stored(tuple(inode for inode in inodes if inode is not None), self.available)

    def begin_store(self, files: tuple[FileData, ...], *, durable: bool, logged: EarlyAckCallback = None) -> Call:
        """Answered at once, whenever nothing holds stores back."""
        call = Call(0, wire.Store(RequestNumber(0), RequestNumber(0), files, durable), [], 0.0, 0.0, 0)
        if self.open.is_set() and not self.failures:
            self.catch_up()
            call.reply = self._store(files, b"", durable=durable)
        else:
            self._say(logged)
        return call

    def _say(self, logged: EarlyAckCallback) -> None:
        if self.is_eventual and logged is not None:
            logged()

    async def stored(self, call: Call) -> wire.Stored:
        assert isinstance(call.request, wire.Store)
        return await self.store(call.request.files, (), durable=call.request.durable)

    def ask(self, request: wire.Request) -> Call:
        """Answered at once: what comes later is then older than it looks, as on a socket."""
        if isinstance(request, wire.Read):
            return self._read_ahead(request)
        if isinstance(request, wire.ReadHashes):
            state, call = self.volume.state, Call(0, request, [], 0.0, 0.0, 0)
            hashes, complete = list_hashes(state, request.number, request.start)
            self.surveys.append((call, wire.Hashes(hashes, complete, state.volume.seed)))
            return call
        assert isinstance(request, wire.ReadDirectory)
        assert not self.is_deaf
        listed, complete = list_directory(self.volume.state, request.number, request.cookie, _PAGE_ENTRIES)
        return Call(0, request, [], 0.0, 0.0, 0, reply=wire.Entries(tuple(listed), complete))

    def _read_ahead(self, request: wire.Read) -> Call:
        call = Call(0, request, [], 0.0, 0.0, 0)
        self.asked_ahead.append(request)
        if self.slow_reads is None:
            call.reply = wire.Bytes()
            call.payload = memoryview(self.volume.read(request.number, request.offset, request.length))
        else:
            self.slow_reads.append(call)
        return call

    @staticmethod
    def fail(call: Call, failure: DwError) -> None:
        """End one of the slow reads."""
        call.failure = failure
        assert call.heard is not None
        call.heard(call)

    def answer_comes(self, call: Call) -> bool:
        return call.reply is not None

    async def answer_to(self, call: Call) -> wire.Reply:
        await trio.lowlevel.checkpoint()
        return call.result()

    async def _arrived(self, reply: wire.Reply) -> wire.Reply:
        await self.arriving.wait()
        return reply

    def asked_for(self, kind: type[wire.Request]) -> int:
        """How often."""
        return sum(isinstance(request, kind) for request in self.asked)

    def _xattr(self, number: InodeNumber, name: bytes) -> bytes:
        value = self._volume.state.find_xattr(number, name)
        if value is None:
            raise NamespaceRefusal(errno.ENODATA)
        return value

    def _inode(self, number: InodeNumber) -> Inode | None:
        return self._volume.state.find_inode(number)
