"""The daemon in memory that lets one of several mounts have the volume alone for a while (ADR 18).

A real one grants only what no other mount has, so here the others have nothing open meanwhile; when one of them comes
back, it is as if it had just been mounted.
"""

from collections.abc import Sequence
from typing import Final

import attrs
import trio

from dwd.model.ids import InodeNumber, RequestNumber
from dwd.statemachine.schema.commands import FileData
from dwd.statemachine.schema.outcomes import Done
from dwd.wire import messages as wire
from dwfs.client.calls import Call
from dwfs.client.client import EarlyAckCallback, NamespaceOperation
from dwfs.engine.listener import Listener
from tests.properties.shared_client import SharedClient
from tests.unit.dwfs.engine.conftest import World

_RECALL_S_MAX: Final = 20.0


@attrs.define(eq=False)
class Turn:
    """Who has the volume alone, as all clients know it."""

    holder: "GrantingClient | None" = None
    lock: trio.Lock = attrs.field(factory=trio.Lock)


class GrantingClient(SharedClient):
    """One mount's connection."""

    def __init__(self, worlds: list[World], turn: Turn) -> None:
        super().__init__(worlds)
        self.turn = turn
        self.recalled = trio.Event()

    def grant(self) -> None:
        """Give this mount the volume, if no other has it or is still about to send anything."""
        others = [world for world in self.worlds if world.client is not self]
        if self.turn.holder is None and not any(len(world.dirty) for world in others):
            self.turn.holder = self
            self._listener.pushed(wire.Granted())

    @property
    def _listener(self) -> Listener:
        return next(world.listener for world in self.worlds if world.client is self)

    async def _come_back(self) -> None:
        if self.turn.holder is self:
            return
        async with self.turn.lock:
            holder = self.turn.holder
            if holder is None or holder is self:
                return
            holder.recalled = trio.Event()
            holder._listener.pushed(wire.Recall())
            with trio.fail_after(_RECALL_S_MAX):
                await holder.recalled.wait()
            self.turn.holder = None

    async def call(self, request: wire.Request, payload: object = (), *, patient: bool = False) -> wire.Reply:
        if isinstance(request, wire.Recalled):
            self.catch_up()
            self.recalled.set()
            return wire.Acknowledged()
        if not isinstance(request, wire.Release):
            await self._come_back()
        return await super().call(request, payload, patient=patient)

    async def mutate(self, operation: NamespaceOperation) -> Done:
        await self._come_back()
        return await super().mutate(operation)

    async def read(self, number: InodeNumber, offset: int, length: int) -> memoryview:
        await self._come_back()
        return await super().read(number, offset, length)

    async def store(
        self,
        files: tuple[FileData, ...],
        payload: Sequence[bytes | memoryview],
        *,
        durable: bool,
        logged: EarlyAckCallback = None,
    ) -> wire.Stored:
        await self._come_back()
        return await super().store(files, payload, durable=durable, logged=logged)

    def begin_store(self, files: tuple[FileData, ...], *, durable: bool, logged: EarlyAckCallback = None) -> Call:
        if self.turn.holder in (None, self):
            return super().begin_store(files, durable=durable, logged=logged)
        return Call(0, wire.Store(RequestNumber(0), RequestNumber(0), files, durable), [], 0.0, 0.0, 0)

    def ask(self, request: wire.Request) -> Call:
        return super().ask(request) if self.turn.holder in (None, self) else Call(0, request, [], 0.0, 0.0, 0)

    async def answer_to(self, call: Call) -> wire.Reply:
        if call.reply is None:
            await self._come_back()
            call = super().ask(call.request)
        return await super().answer_to(call)
