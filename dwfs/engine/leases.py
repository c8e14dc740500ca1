"""Background acquisition, renewal and return of leases (dwfs.cache.leases). No operation waits for it.

One acquisition or renewal is outstanding at a time, and its reply is processed on arrival, in order with other replies.
A renewal therefore covers all held leases, and nothing received after a grant is older than the grant.

A lease ends locally at once. The kernel's attributes are then invalidated and the data written under the lease is
flushed, and the locks granted under it are stored. Finally the lease is returned to the daemon, which orders the return
after the namespace changes made under it.
"""

import logging
import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from time import CLOCK_BOOTTIME, clock_gettime
from typing import Final

import attrs
import trio

from dwd.model.errors import DwError, Unreachable
from dwd.model.ids import InodeNumber, LeaseId
from dwd.model.limits import LEASE_IDS_MAX
from dwd.statemachine.schema.commands import ReturnLeases, TakeLease
from dwd.wire.messages import Leased, LeaseStatusReply, Renew
from dwfs.cache.coherence import Coherence
from dwfs.cache.inodes import CacheCounters
from dwfs.cache.leases import Lease
from dwfs.cache.names import NameCache
from dwfs.cache.speculative_apply import SpeculativeState
from dwfs.client.calls import Call
from dwfs.client.client import Client
from dwfs.config import MountOptions
from dwfs.engine.directories import Directories
from dwfs.engine.flusher import Flusher
from dwfs.engine.inodes import Inodes
from dwfs.engine.kernel_notify import DropAttributes
from dwfs.engine.locks import FileLocks

_LOOK_S: Final = 1.0  # interval between checks for idle leases
_GATHER_S: Final = 0.01  # pause between requests, so that wanted leases are batched
_FAILED_S: Final = 0.5  # pause after a failed request
_REFUSED_S: Final = 2.0  # pause after a refusal: there are regions or older nodes, or a mount is awaited
_SENDING_S: Final = 2.0  # keepalive interval while a lease is being returned
_LISTED_MAX: Final = 4096  # largest directory that is read in full when it is write-leased

log = logging.getLogger("dwfs.engine")
boot_clock: Final = partial(clock_gettime, CLOCK_BOOTTIME)


@attrs.frozen
class _EndedLease:
    """A lease that is to be returned."""

    id: LeaseId
    writes: bool = False
    shown: Sequence[InodeNumber] = ()  # inodes whose attributes the kernel may have cached
    numbers: Sequence[InodeNumber] = ()  # the inodes that it covered


class LeaseManager:
    """The lease manager: one task for requests, and one task per return."""

    def __init__(  # noqa: PLR0913  # connects the engine's components
        self,
        *,
        client: Client,
        options: MountOptions,
        coherence: Coherence,
        inodes: Inodes,
        names: NameCache,
        foresight: SpeculativeState,
        flusher: Flusher,
        directories: Directories,
        locks: FileLocks,
        drop_attributes: DropAttributes,
    ) -> None:
        self._client = client
        self._may_write = not options.sync
        self._coherence = coherence
        self._leases = coherence.leases
        self._inodes = inodes
        self._names = names
        self._foresight = foresight
        self._flusher = flusher
        self._directories = directories
        self._locks = locks
        self._drop_attributes = drop_attributes
        self._grants = False  # whether the daemon supports leases
        self._refused_until = -math.inf
        self._is_taking = False
        self._early: set[LeaseId] = set()  # recalled while a grant, possibly their own, was in transit
        self._returning: set[LeaseId] = set()
        self._ended: list[_EndedLease] = []  # not yet handed to a task
        self._to_ask, self._to_return = trio.Event(), trio.Event()
        self._leases.wake = lambda: self._to_ask.set()  # noqa: PLW0108  # the event is replaced after each use

    async def run(self) -> None:
        """Request, renew and return leases until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._ask_on)
            while True:
                with trio.move_on_after(_LOOK_S if self._leases else math.inf):
                    await self._to_return.wait()
                for lease in self._leases.spare():
                    self._end(lease)
                self._to_return = trio.Event()
                ended, self._ended = self._ended, []
                for written in (one for one in ended if one.writes):
                    nursery.start_soon(self._send_and_return, written)
                read = [one for one in ended if not one.writes]
                for first in range(0, len(read), LEASE_IDS_MAX):
                    nursery.start_soon(self._return, read[first : first + LEASE_IDS_MAX])

    def welcomed(self, *, grants: bool) -> None:
        """Handle a new connection. Leases survive a reconnect, because they are recorded in the log."""
        self._grants = grants
        if self._coherence.exclusive or not grants:
            self.return_all()

    def return_all(self) -> None:
        """Return all leases to the daemon."""
        for lease in self._leases.all():
            self._end(lease)

    def recalled(self, ids: Iterable[LeaseId]) -> None:
        """Handle a recall of these leases."""
        for one in ids:
            lease = self._leases.find(one)
            if lease is not None:
                self._end(lease)
                if lease.writes:
                    self._leases.wishes.lost(lease.named, self._leases.clock())
            elif one in self._returning:
                continue
            elif self._is_taking:
                self._early.add(one)
            else:
                self._leases.owe(one)
                self._have_returned(_EndedLease(one))

    # Requesting

    async def _ask_on(self) -> None:
        while True:
            await self._to_ask.wait()
            self._to_ask = trio.Event()
            if self._leases.wants_renewal:
                await self._renew()
            wish = self._next_wish()
            if wish is not None:
                await self._take(wish)
            if self._leases.wishes:
                self._to_ask.set()
            await trio.sleep(_GATHER_S)

    def _next_wish(self) -> TakeLease | None:
        """Return the next lease request. One that cannot be granted now is dropped, and recurs if needed."""
        leases, now = self._leases, self._leases.clock()
        emptied = leases.wishes.take_emptied()
        if emptied is not None:
            entries = self._names.listed(emptied).values()
            leases.wishes.entries((number for number in entries if not leases.is_written(number)), now)
        wish = leases.wishes.take()
        if wish is None or self._coherence.exclusive or not self._grants or now < self._refused_until:
            return None
        return wish if self._may_write or not wish.writes else None

    async def _renew(self) -> None:
        if self._leases and self._grants:
            heard = partial(self._renewed, self._leases.clock())
            if (await _answer(lambda then: self._client.ask(Renew()).when_over(then), heard)).failure is not None:
                await trio.sleep(_FAILED_S)
        self._leases.wants_renewal = False

    def _renewed(self, asked_at: float, call: Call) -> None:
        if isinstance(call.reply, LeaseStatusReply):
            held = set(call.reply.held)
            self.recalled({lease.id for lease in self._leases.all()} - held)
            self.recalled((*call.reply.recalled, *(one for one in held if self._leases.find(one) is None)))
            self._leases.renewed(asked_at)

    async def _take(self, wish: TakeLease) -> None:
        self._is_taking = True
        heard = partial(self._granted, wish, self._leases.clock(), self._inodes.asking())
        call = await _answer(partial(self._client.tell, wish, 0), heard)
        if call.failure is not None:
            log.debug("no lease was granted: %s", call.failure)
            self._refused_until = self._leases.clock() + _REFUSED_S

    def _granted(self, wish: TakeLease, asked_at: float, asked: CacheCounters, call: Call) -> None:
        self._is_taking = False
        if isinstance(call.reply, Leased):
            self._accept(wish, call.reply, asked_at, asked)
        early, self._early = self._early, set()
        self.recalled(sorted(early))

    def _accept(self, wish: TakeLease, granted: Leased, asked_at: float, asked: CacheCounters) -> None:
        if wish.writes:
            self._leases.wishes.lost(set(wish.numbers) - set(granted.numbers), self._leases.clock())
        if granted.id and self._coherence.exclusive:
            self._have_returned(_EndedLease(granted.id))
        elif granted.id:
            self._hold(granted, asked_at, asked, writes=wish.writes)

    def _hold(self, granted: Leased, asked_at: float, asked: CacheCounters, *, writes: bool) -> None:
        cache = self._inodes.cache
        cache.changes += 1  # distinguishes earlier requests from later ones
        lease = Lease(granted.id, writes, granted.numbers, cache.changes, asked_at, granted.first, granted.end)
        self._forget(self._leases.add(lease, asked_at))
        cache.put_all(inode for inode in granted.inodes if not cache.is_older(inode.number, asked.changes))
        if writes and len(granted.inodes) == 1 and granted.inodes[0].is_directory:
            self._directories.read_names(granted.inodes[0].number, _LISTED_MAX)
        self._to_return.set()  # start checking for idle leases

    # Returning

    def _end(self, lease: Lease) -> None:
        numbers = self._leases.remove(lease)
        self._forget(numbers)
        if lease.writes:
            self._inodes.forgotten += 1  # directory pages may predate changes made under the lease
        self._have_returned(_EndedLease(lease.id, lease.writes, self._leases.take_shown(numbers), numbers))

    def _forget(self, numbers: list[InodeNumber]) -> None:
        self._inodes.cache.changes += 1
        for number in numbers:
            self._inodes.drop(number)
            self._names.forget(number, self._inodes.cache.changes)
            self._flusher.blocks.drop(number)
        self._foresight.forget_xattrs(set(numbers))

    def _have_returned(self, ended: _EndedLease) -> None:
        self._returning.add(ended.id)
        self._ended.append(ended)
        self._to_return.set()

    async def _send_and_return(self, ended: _EndedLease) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._say_still_sending)
            await self._flusher.send_leased(ended.id)
            await self._locks.end_delegations(frozenset(ended.numbers))
            nursery.cancel_scope.cancel()
        await self._return((ended,))

    async def _say_still_sending(self) -> None:
        while True:
            await trio.sleep(_SENDING_S)
            await _answer(partial(self._client.tell, ReturnLeases(()), 0), lambda _: None)

    async def _return(self, ended: Sequence[_EndedLease]) -> None:
        """Return leases, retrying while the daemon is offline.

        A lease revoked in the meantime is never recalled again, and fences this mount until it is returned.
        """
        await self._drop_attributes([number for one in ended for number in one.shown])
        ids = tuple(one.id for one in ended)
        # there is no notification when the daemon recovers
        while await self._is_unanswered(ReturnLeases(ids)):  # noqa: ASYNC110
            await trio.sleep(_FAILED_S)
        self._returning.difference_update(ids)
        self._leases.returned(ids)

    async def _is_unanswered(self, returning: ReturnLeases) -> bool:
        try:
            await self._client.mutate(returning)
        except DwError as error:
            log.warning("%d leases could not be returned: %s", len(returning.ids), error)
            return isinstance(error, Unreachable)
        return False


async def _answer(ask: Callable[[Callable[[Call], None]], None], heard: Callable[[Call], None]) -> Call:
    """Send a request and return the completed call. `heard` is called as soon as the reply arrives."""
    over, calls = trio.Event(), []

    def then(call: Call) -> None:
        heard(call)
        calls.append(call)
        over.set()

    ask(then)
    await over.wait()
    return calls[0]
