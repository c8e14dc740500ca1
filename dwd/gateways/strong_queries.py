"""A mount's queries in realms of level Strong: made as any other, between two looks at what all regions have."""

from collections.abc import Callable
from typing import TypeAlias

import attrs
import trio

from dwd.codec.memory import Buffer
from dwd.gateways.mount_queries import QUERIES, failed
from dwd.model.errors import DwError
from dwd.model.region import RealmId
from dwd.services.regions.strong_reads import StrongReads
from dwd.wire import messages as wire

Answer: TypeAlias = wire.Reply | wire.EntryRows | wire.Push


@attrs.define(eq=False)
class _Held:
    """An answer that is not given yet."""

    made: trio.Event = attrs.field(factory=trio.Event)
    message: Answer = attrs.field(factory=wire.Acknowledged)
    payload: Buffer = b""


@attrs.define(eq=False)
class StrongQueries:
    """Those of one connection."""

    reads: StrongReads
    answer: Callable[[int, Answer, Buffer], None]
    held: dict[int, _Held] = attrs.field(factory=dict, init=False)  # by correlation: their answers come to hold()

    def realm_of(self, correlation: int, request: wire.Request) -> RealmId | None:
        """Of a query that is one of these, unless it is being made: it comes again if a lease was in its way."""
        about = QUERIES.get(type(request))
        return None if about is None or correlation in self.held else self.reads.realm_of(about(request))

    async def ask(self, correlation: int, realm: RealmId, dispatch: Callable[[], None]) -> None:
        """Have it made by `dispatch`, and answer it. Raises Unreachable."""
        async with self.reads.reading(realm):
            held = self.held.setdefault(correlation, _Held())
            try:
                dispatch()
            except DwError as failure:  # that something is not there is read, too
                self.hold(correlation, failed(failure), b"")
            await held.made.wait()
        self.answer(correlation, held.message, held.payload)

    def hold(self, correlation: int, message: Answer, payload: Buffer) -> None:
        """One of them has been made."""
        held = self.held.pop(correlation)
        held.message, held.payload = message, payload
        held.made.set()
