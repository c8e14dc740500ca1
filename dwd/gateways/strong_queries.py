"""A mount's queries in realms of level Strong: made as any other, between two looks at what all regions have.

They are not in the connection's hand while they wait for other regions, for that would hold up all else of the mount.
Those of a realm that may be older here than `region_stale_reads_s` go the same way, mostly to be refused.
"""

from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

import attrs
import trio

from dwd.codec.memory import Buffer
from dwd.gateways.mount_queries import QUERIES, brings, failed
from dwd.model.errors import DwError, Overloaded
from dwd.model.ids import ROOT
from dwd.model.region import RealmId
from dwd.model.units import MIB
from dwd.services.regions.recent_reads import RecentReads
from dwd.services.regions.strong_reads import StrongReads
from dwd.wire import messages as wire

Answer: TypeAlias = wire.Reply | wire.EntryRows | wire.Push
_WAITING_MAX: Final = 256  # refuse; a mount has at most 100 requests of the kernel in hand
_WAITING_BYTES_MAX: Final = 128 * MIB  # refuse; that they bring or will bring
_OF_NAMES: Final = (wire.Lookup, wire.ReadDirectory, wire.ReadHashes)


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
    recent: RecentReads
    answer: Callable[[int, Answer, Buffer], None]
    refuse: Callable[[int, DwError], None]
    until_room: Callable[[], Awaitable[None]]  # in the connection's hand
    held: dict[int, _Held] = attrs.field(factory=dict, init=False)  # by correlation: their answers come to hold()
    _count: int = attrs.field(default=0, init=False)
    _bytes: int = attrs.field(default=0, init=False)

    def realm_of(self, correlation: int, request: wire.Request) -> RealmId | None:
        """Of a query that is one of these, unless it is being made: it comes again if a lease was in its way."""
        about = QUERIES.get(type(request))
        if about is None or correlation in self.held:
            return None
        number = about(request)
        realm = self.reads.realm_of(number)
        if realm is not None or (number == ROOT and not isinstance(request, _OF_NAMES)):
            return realm  # the root itself is told however old it is: mounting and unmounting look at it
        return self.recent.realm_of(number)

    def admit(
        self, correlation: int, query: wire.Request, realm: RealmId, dispatch: Callable[[], None]
    ) -> Callable[[], Awaitable[None]]:
        """The task that has it made by `dispatch`, and answers it. Raises Overloaded."""

        async def task() -> None:
            try:
                await self._ask(correlation, realm, dispatch)
            except DwError as failure:
                self.refuse(correlation, failure)
            finally:
                self._count -= 1
                self._bytes -= brings(query)

        if self._count >= _WAITING_MAX or self._bytes + brings(query) > _WAITING_BYTES_MAX:
            raise Overloaded(f"{self._count} reads of this mount wait for other regions; try again later")
        self._count += 1
        self._bytes += brings(query)
        return task

    async def _ask(self, correlation: int, realm: RealmId, dispatch: Callable[[], None]) -> None:
        await self.recent.until_recent(realm)
        async with self.reads.reading(realm):
            await self.until_room()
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
