"""Listens to the daemon: what a new connection brings, orphans that others made, and whether we may cache.

A recall: nothing is cached from the moment it arrives; everything dirty is sent; the kernel's copies run
out; the pages of open files are dropped, from a thread, because dropping may wait for a handler; then
the daemon hears that we are done.

A grant counts a moment after it came: an operation that was answered before must not give the kernel, to keep, what
another mount has changed since.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, TypeAlias, assert_never, cast

import trio

from dwd.model.checks import invariant
from dwd.model.errors import DwError
from dwd.model.ids import InodeNumber
from dwd.wire.messages import Granted, LeasesRecalled, News, Orphaned, Recall, Recalled, Welcome
from dwfs.cache.coherence import Coherence
from dwfs.cache.references import References
from dwfs.client import Client
from dwfs.engine.ahead import Ahead
from dwfs.engine.feeding import Feeder
from dwfs.engine.flusher import Flusher
from dwfs.engine.leasing import Leasing
from dwfs.engine.orphans import Orphans
from dwfs.tracing import KEPT

_SETTLED_S: Final = 0.1  # from a grant until it counts
_SENDING_MAX_S: Final = 14.0  # with the lifetime of the caches, within the time that the daemon gives a recall

_Parts: TypeAlias = tuple[Client, Orphans, Flusher, Feeder, Ahead, Leasing]

log = logging.getLogger(__name__)


class Listener:
    """The client's observer."""

    def __init__(
        self,
        coherence: Coherence,
        references: References,
        drop_pages: Callable[[InodeNumber], Awaitable[None]],
    ) -> None:
        self.coherence = coherence
        self.references = references
        self._drop_pages = drop_pages
        self._tasks: deque[Callable[[], Awaitable[None]]] = deque()  # the daemon waits before it brings more than two
        self._told = trio.Event()  # there is one
        self._granted: Granted | None = None  # and not recalled since
        self._connections = 0
        self._parts: _Parts | None = None

    def introduce(
        self, client: Client, orphans: Orphans, flusher: Flusher, feeder: Feeder, ahead: Ahead, leasing: Leasing
    ) -> None:
        """Meet the parts that need the client, which needs its observer first."""
        self._parts = client, orphans, flusher, feeder, ahead, leasing

    async def run(self) -> None:
        """Do what the daemon has told, in its order, until cancelled."""
        while True:
            await self._told.wait()
            self._told = trio.Event()
            while self._tasks:
                await self._tasks.popleft()()
                KEPT.set(None)  # no operation: stores that the next one starts are traced as their own

    def holding(self) -> tuple[InodeNumber, ...]:
        """The orphans to name in Hello."""
        return self.references.holding()

    def welcomed(self, welcome: Welcome) -> None:
        """A connection is up; while there was none, others may have changed anything."""
        _, orphans, flusher, _, ahead, leasing = self._known_parts()
        flusher.available = welcome.available
        ahead.welcomed(lends=welcome.lends, seed=welcome.seed)
        ahead.forget()
        self._connections += 1
        self._granted = None
        if self.coherence.exclusive and not welcome.exclusive:
            self._do(self._give_up_caches)
        self.coherence.welcome(exclusive=welcome.exclusive)
        leasing.welcomed(grants=welcome.leases)
        orphans.add(welcome.orphans)

    def pushed(self, push: News) -> None:
        """The daemon says something unasked."""
        match push:
            case Orphaned(numbers=numbers):
                self._known_parts()[1].add(numbers)
            case Granted():
                self._granted = push
                self._do(partial(self._take_grant, push))
            case Recall():
                self._granted = None
                self.coherence.recall()
                self._known_parts()[4].forget()
                self._do(partial(self._answer_recall, self._connections))
            case LeasesRecalled(ids=ids):
                self._known_parts()[5].recalled(ids)
            case _:
                assert_never(push)

    def abandoned(self) -> None:
        """A change may have happened that we were not told of."""
        self._known_parts()[4].forget()

    def _do(self, task: Callable[[], Awaitable[None]]) -> None:
        self._tasks.append(task)
        self._told.set()

    def _known_parts(self) -> _Parts:
        invariant(self._parts is not None, "M2", "introduce() comes before the connection")
        return cast("_Parts", self._parts)

    async def _take_grant(self, granted: Granted) -> None:
        await trio.sleep(_SETTLED_S)
        if granted is self._granted:
            self._known_parts()[4].forget()  # others may have changed anything until it was granted
            self.coherence.welcome(exclusive=True)
            self._known_parts()[5].return_all()

    async def _answer_recall(self, connection: int) -> None:
        await self._give_up_caches()
        if connection != self._connections:
            return  # that one is gone: the daemon has not waited, and might take the answer for that to a later recall
        try:
            await self._known_parts()[0].call(Recalled())
        except DwError as error:
            log.warning("the daemon was not told that the recall is done: %s", error)

    async def _give_up_caches(self) -> None:
        _, _, flusher, feeder, ahead, _ = self._known_parts()
        with trio.move_on_after(_SENDING_MAX_S):
            await flusher.send_closed()
            await ahead.settle()
        await feeder.idle()
        await trio.sleep_until(self.coherence.expires())
        for number in self.references.open_numbers():
            await self._drop_pages(number)
