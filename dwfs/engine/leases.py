"""Acquisition, renewal and return of leases (dwfs.cache.leases).

Replies are processed on arrival, in order with other replies, so nothing received after a grant is older than the
grant. An operation waits for a grant only briefly, and then proceeds without it.

A lease ends locally at once. The journal is then flushed, the locks granted under it are stored, and the
kernel's cached names and attributes are invalidated. Finally the lease is returned to the daemon, which orders the
return after the namespace changes made under it.
"""

import logging
import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import groupby
from time import CLOCK_BOOTTIME, clock_gettime
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.model.errors import DwError, NamespaceRefusal, Unreachable
from dwd.model.ids import NO_LEASE, InodeNumber, LeaseId
from dwd.model.limits import LEASE_IDS_MAX
from dwd.model.partition_ids import group_of_index
from dwd.statemachine.namespace.partitions import MOVED
from dwd.statemachine.schema.commands import ReturnLeases, ShareDirectory, TakeLease
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Wakeup
from dwd.wire.messages import Leased, LeasedInRegion, LeaseStatusReply, Renew
from dwfs.cache.coherence import Coherence
from dwfs.cache.inodes import CacheCounters
from dwfs.cache.lease_policy import PAUSE_S_MIN
from dwfs.cache.leases import Lease
from dwfs.cache.names import NameCache
from dwfs.cache.speculative_apply import SpeculativeState
from dwfs.client.calls import Call
from dwfs.client.client import Client
from dwfs.config import MountOptions
from dwfs.engine.flusher import Flusher
from dwfs.engine.inodes import Inodes
from dwfs.engine.kernel_cache import KernelCache
from dwfs.engine.locks import FileLocks

_POLL_S: Final = 1.0  # interval between checks for idle leases
_BATCH_DELAY_S: Final = 0.01  # pause between background requests, so that wanted leases are batched
_BACKGROUND_REQUESTS_MAX: Final = 4  # background requests at a time
_REQUESTS_MAX: Final = 64  # with this many outstanding, no operation requests more
_WAIT_S: Final = 0.1
_FAILED_S: Final = 0.5  # pause after a failed request
_REFUSED_S: Final = 2.0  # pause after a refusal: the cluster version is too low, or a mount is awaited
_KEEPALIVE_S: Final = 2.0  # keepalive interval while a lease is being returned
_LISTED_MAX: Final = 4096  # largest directory that is read in full when it is write-leased

log = logging.getLogger("dwfs.engine")
boot_clock: Final = partial(clock_gettime, CLOCK_BOOTTIME)


@attrs.frozen
class _EndedLease:
    """A lease that is to be returned."""

    id: LeaseId
    writes: bool = False
    numbers: Sequence[InodeNumber] = ()  # the inodes that it covered


@attrs.define(eq=False)
class _Request:
    """An outstanding acquisition or renewal."""

    sent: float
    is_renewal: bool
    done: trio.Event = attrs.field(factory=trio.Event)


def _group(lease: Lease | _EndedLease) -> int:
    return group_of_index(lease.id)


class LeaseManager:
    """The lease manager: one task for background requests, and one task per return."""

    def __init__(  # noqa: PLR0913  # connects the engine's components
        self,
        *,
        client: Client,
        options: MountOptions,
        coherence: Coherence,
        inodes: Inodes,
        names: NameCache,
        speculative: SpeculativeState,
        flusher: Flusher,
        read_names: Callable[[InodeNumber, int], None],
        locks: FileLocks,
        kernel: KernelCache,
    ) -> None:
        self._client = client
        self._may_write = not options.sync
        self._coherence = coherence
        self._leases = coherence.leases
        self._inodes = inodes
        self._names = names
        self._speculative = speculative
        self._flusher = flusher
        self._read_names = read_names
        self._locks = locks
        self._kernel = kernel
        self._supports_leases = False  # whether the daemon supports leases
        self._refused_until = -math.inf
        self.is_suspended = False  # no lease is requested
        self._recalled_at = -math.inf  # when a write lease was last recalled
        self._renew_from = -math.inf  # infinite while a renewal is outstanding
        self._requests: dict[_Request, None] = {}  # oldest first
        self._acquisitions = 0  # the acquisitions among them
        self._requested: set[InodeNumber] = set()  # and their inodes
        self._early_recalls: set[LeaseId] = set()  # recalled while a grant, possibly their own, was in transit
        self._returning: set[LeaseId] = set()
        self._ended: list[_EndedLease] = []  # not yet handed to a task
        self._to_request, self._to_return = Wakeup(), trio.Event()
        self._leases.wake = self._wake
        self.may_return = trio.Event()  # unset while a local journal is being replayed
        self.may_return.set()

    async def run(self) -> None:
        """Request, renew and return leases until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._request_loop)
            await run_loop("lease-returns", partial(self._return_ended, nursery))

    async def _return_ended(self, nursery: trio.Nursery) -> None:
        with trio.move_on_after(_POLL_S if self._leases else math.inf):
            await self._to_return.wait()
        for lease in self._leases.spare():
            self._end(lease)
        self._to_return = trio.Event()
        ended, self._ended = self._ended, []
        for written in (lease for lease in ended if lease.writes):
            nursery.start_soon(self._send_and_return, written)
        for _, same_group in groupby(sorted((lease for lease in ended if not lease.writes), key=_group), _group):
            read_leases = list(same_group)
            for first in range(0, len(read_leases), LEASE_IDS_MAX):
                nursery.start_soon(self._return, read_leases[first : first + LEASE_IDS_MAX])

    def welcomed(self, *, grants: bool) -> None:
        """Handle a new connection. Leases survive a reconnect, because they are recorded in the log."""
        self._supports_leases = grants
        if self._coherence.exclusive or not grants:
            self.return_all()

    def return_all(self) -> None:
        """Return all leases to the daemon."""
        for lease in self._leases.all():
            self._end(lease)

    async def return_all_and_wait(self) -> None:
        """Return all leases, including those that are being granted. `is_suspended` must be set."""
        while self._leases.all() or self._acquisitions or self._returning:
            self.return_all()
            await trio.sleep(_BATCH_DELAY_S)

    def return_inherited(self) -> None:
        """Return the leases that an earlier worker has left in this session. A recall does so if this fails."""

        def on_reply(call: Call) -> None:
            if isinstance(reply := call.reply, LeaseStatusReply):
                self.recalled(lease for lease in (*reply.held, *reply.recalled) if self._leases.find(lease) is None)

        for client in self._client.all_groups() if self._supports_leases else ():
            client.request(Renew()).when_over(on_reply)

    def give_back(self, lease: Lease) -> None:
        """Return a lease to the daemon, unless it has already ended."""
        if self._leases.find(lease.id) is lease:
            self._end(lease)

    def return_later(self, lease: LeaseId) -> None:
        """Return a lease that the journal has reclaimed, once it has been replayed."""
        if lease not in self._returning:
            self._leases.owe(lease)
            self._queue_return(_EndedLease(lease, writes=True))

    def recalled(self, ids: Iterable[LeaseId]) -> None:
        """Handle a recall of these leases."""
        for lease_id in ids:
            lease = self._leases.find(lease_id)
            if lease is not None:
                self._end(lease)
                self._kernel.conflicted()
                now = self._leases.clock()
                self._leases.policy.recalled(lease.named, now)
                if lease.writes:
                    self._leases.policy.lost((lease.directory,) if lease.directory else lease.named, now)
                    self._recalled_at = now
            elif lease_id in self._returning:
                continue
            elif self._acquisitions:
                self._early_recalls.add(lease_id)
            else:
                self._leases.owe(lease_id)
                self._queue_return(_EndedLease(lease_id))

    # Requesting

    @property
    def may_request(self) -> bool:
        """Whether a lease request can be sent now."""
        if self._coherence.exclusive or self.is_suspended or not (self._supports_leases and self._client.is_connected):
            return False
        return len(self._requests) < _REQUESTS_MAX and self._leases.clock() >= self._refused_until

    @property
    def may_write_now(self) -> bool:
        """Whether an operation may request a write lease: not just after a recall, whose cause may be waiting."""
        allowed_from = max(self._recalled_at + PAUSE_S_MIN, self._leases.policy.calm_from)
        return self._may_write and self.may_request and self._leases.clock() >= allowed_from

    def is_requested(self, number: InodeNumber) -> bool:
        """Return whether a request for a lease on an inode is outstanding."""
        return number in self._requested

    def wants_to_read(self, number: InodeNumber) -> bool:
        """Return whether a read lease on an inode is missing, and would probably last."""
        return not (self._leases.covers(number) or number in self._requested) and self._leases.is_uncontended(number)

    def wants_to_write(self, number: InodeNumber) -> bool:
        """Return whether a write lease on an inode is missing, and would probably last."""
        return not (self._leases.is_written(number) or self._leases.policy.is_paused(number, self._leases.clock()))

    def request(self, wanted: TakeLease) -> None:
        """Send a lease request without waiting. The caller has checked `may_request`."""
        by_group: dict[Client, list[InodeNumber]] = {}
        for number in wanted.numbers:
            by_group.setdefault(self._client.serving(number), []).append(number)
        for client, numbers in by_group.items():
            if client.is_connected:
                part = replace(wanted, numbers=tuple(numbers))
                self._requested.update(numbers)
                self._acquisitions += 1
                on_complete = partial(self._granted, part, self._begin_request(), self._inodes.sample_counters())
                client.mutate_nowait(part, 0, on_complete)

    async def acquire(self, wanted_leases: Iterable[TakeLease], wait_s: float = _WAIT_S) -> None:
        """Request leases, and wait briefly for all outstanding requests. The caller has checked `may_request`."""
        if self._leases.is_expired:
            self._renew()
        for wanted in wanted_leases:
            self.request(wanted)
        requests = list(self._requests)
        if requests and (remaining_s := requests[0].sent + wait_s - self._leases.clock()) > 0:
            with trio.move_on_after(remaining_s):
                for request in requests:
                    await request.done.wait()

    async def _request_loop(self) -> None:
        await run_loop("lease-requests", self._request_wanted)

    async def _request_wanted(self) -> None:
        await self._to_request.wait()
        for _ in range(_BACKGROUND_REQUESTS_MAX):
            if (wanted := self._next_wanted()) is not None:
                self.request(wanted)
        if self._leases.policy:
            self._to_request.set()
        await trio.sleep(_BATCH_DELAY_S)
        for request in [request for request in self._requests if not request.is_renewal]:
            await request.done.wait()

    def _wake(self) -> None:
        if self._leases.wants_renewal:
            self._renew()
        if self._leases.policy:
            self._to_request.set()

    def _next_wanted(self) -> TakeLease | None:
        """Return the next lease request. One that cannot be granted now is dropped, and recurs if needed."""
        wanted = self._leases.policy.take()
        return wanted if wanted is not None and self.may_request and (self._may_write or not wanted.writes) else None

    def _begin_request(self, *, is_renewal: bool = False) -> _Request:
        request = _Request(self._leases.clock(), is_renewal)
        self._requests[request] = None
        return request

    def _end_request(self, request: _Request) -> None:
        del self._requests[request]
        request.done.set()

    def _renew(self) -> None:
        is_possible = self._leases and self._supports_leases and self._leases.clock() >= self._renew_from
        if is_possible:
            self._renew_from = math.inf
            request = self._begin_request(is_renewal=True)
            groups = {_group(lease) for lease in self._leases.all()}
            calls = {group: self._client.of_group(group).request(Renew()) for group in sorted(groups)}
            for call in calls.values():
                call.when_over(partial(self._renewed, request, calls))
        self._leases.wants_renewal = self._renew_from == math.inf

    def _renewed(self, request: _Request, calls: dict[int, Call], _: Call) -> None:
        """Extend the term, which all leases share, once each of their groups has answered."""
        if request not in self._requests or not all(call.is_over for call in calls.values()):
            return
        self._end_request(request)
        self._leases.wants_renewal = False
        self._renew_from = self._leases.clock() + _FAILED_S
        replies = [call.reply for call in calls.values() if isinstance(call.reply, LeaseStatusReply)]
        if replies:  # the leases of a group that has not answered are given up, so that the others stay usable
            held, leases = {lease for reply in replies for lease in reply.held}, self._leases.all()
            self.recalled(
                {lease.id for lease in leases if lease.requested_at <= request.sent and _group(lease) in calls} - held
            )
            self.recalled(lease for reply in replies for lease in reply.recalled)
            if not self._acquisitions:
                self.recalled(lease for lease in held if self._leases.find(lease) is None)
            self._leases.renewed(
                min([request.sent, *(lease.requested_at for lease in leases if _group(lease) not in calls)])
            )
            self._renew_from = -math.inf

    def _granted(self, wanted: TakeLease, request: _Request, counters: CacheCounters, call: Call) -> None:
        self._end_request(request)
        self._acquisitions -= 1
        self._requested.difference_update(wanted.numbers)
        if isinstance(call.reply, Leased):
            self._accept(wanted, call.reply, request.sent, counters)
        elif isinstance(call.failure, NamespaceRefusal) and call.failure.number == MOVED:
            self._accept(wanted, Leased(NO_LEASE, (), ()), request.sent, counters)
        else:
            log.debug("no lease was granted: %s", call.failure)
            self._refused_until = self._leases.clock() + _REFUSED_S
        early, self._early_recalls = self._early_recalls, set()
        self.recalled(sorted(early))

    def _accept(self, wanted: TakeLease, granted: Leased, requested_at: float, counters: CacheCounters) -> None:
        denied = set(wanted.numbers).difference(granted.numbers)
        if wanted.writes:
            self._leases.policy.lost(denied, self._leases.clock())
        else:
            self._leases.policy.conflicted(denied, self._leases.clock())
        if granted.id and self._coherence.exclusive:
            self._queue_return(_EndedLease(granted.id))
        elif granted.id and type(wanted) is ShareDirectory:
            numbers, since = (granted.first, granted.end), self._inodes.cache.changes
            lease = Lease(granted.id, wanted.writes, (), since, requested_at, *numbers, directory=granted.numbers[0])
            self._leases.add(lease, requested_at)
            self._to_return.set()
        elif granted.id:
            self._hold(granted, requested_at, counters, writes=wanted.writes)

    def _hold(self, granted: Leased, requested_at: float, counters: CacheCounters, *, writes: bool) -> None:
        cache = self._inodes.cache
        cache.changes += 1  # distinguishes earlier requests from later ones
        lease = Lease(granted.id, writes, granted.numbers, cache.changes, requested_at, granted.first, granted.end)
        self._forget(self._leases.add(lease, requested_at))
        self._inodes.leased(granted.numbers, granted.read_only if isinstance(granted, LeasedInRegion) else ())
        self._kernel.has_slow_changes = isinstance(granted, LeasedInRegion) and granted.forwards
        cache.put_all(inode for inode in granted.inodes if not cache.is_older(inode.number, counters.changes))
        if writes and len(granted.inodes) == 1 and granted.inodes[0].is_directory:
            self._read_names(granted.inodes[0].number, _LISTED_MAX)
        if len(self._leases) == 1 or self._leases.is_over_limit:
            self._to_return.set()  # start checking for idle leases, or return the oldest

    # Returning

    def _end(self, lease: Lease) -> None:
        numbers = self._leases.remove(lease)
        self._forget(numbers)
        self._inodes.leased(numbers, ())
        if lease.writes:
            self._inodes.forgotten += 1  # directory pages may predate changes made under the lease
        self._queue_return(_EndedLease(lease.id, lease.writes, numbers))

    def _forget(self, numbers: list[InodeNumber]) -> None:
        self._inodes.cache.changes += 1
        for number in numbers:
            self._inodes.drop(number)
            self._names.forget(number, self._inodes.cache.changes)
            self._flusher.blocks.drop(number)
        self._speculative.forget_xattrs(set(numbers))

    def _queue_return(self, ended: _EndedLease) -> None:
        self._returning.add(ended.id)
        self._ended.append(ended)
        self._to_return.set()

    async def _send_and_return(self, ended: _EndedLease) -> None:
        async with trio.open_nursery() as nursery:
            keepalive = partial(self._send_keepalive, self._client.of_group(_group(ended)))
            nursery.start_soon(run_loop, "lease-keepalive", keepalive)
            await self.until_replayed()
            await self._flusher.send_journal(self._client.of_group(_group(ended)))
            await self._locks.end_delegations(frozenset(ended.numbers))
            nursery.cancel_scope.cancel()
        await self._return((ended,))

    async def until_replayed(self) -> None:
        """Wait while the daemon may lack changes that an earlier process has acknowledged."""
        if not self.may_return.is_set():
            await self.may_return.wait()

    async def _send_keepalive(self, client: Client) -> None:
        await trio.sleep(_KEEPALIVE_S)
        await self._send_and_wait(client, ReturnLeases(()))

    async def _send_and_wait(self, client: Client, operation: ReturnLeases) -> None:
        done = trio.Event()
        client.mutate_nowait(operation, 0, lambda _: done.set())
        await done.wait()

    async def _return(self, ended: Sequence[_EndedLease]) -> None:
        """Return leases, retrying while the daemon is offline.

        A lease revoked in the meantime is never recalled again, and fences this mount until it is returned.
        """
        await self.until_replayed()
        await self._kernel.invalidate([number for lease in ended for number in lease.numbers])
        ids = tuple(lease.id for lease in ended)
        # there is no notification when the daemon recovers
        while await self._return_timed_out(ReturnLeases(ids)):  # noqa: ASYNC110
            await trio.sleep(_FAILED_S)
        self._returning.difference_update(ids)
        self._leases.returned(ids)

    async def _return_timed_out(self, returning: ReturnLeases) -> bool:
        try:
            await self._client.of_group(group_of_index(returning.ids[0])).mutate(returning)
        except DwError as error:
            is_retried = isinstance(error, Unreachable)  # twice a second, and the client has logged the outage
            level = logging.DEBUG if is_retried else logging.WARNING
            log.log(level, "%d leases could not be returned: %s", len(returning.ids), error)
            return is_retried
        return False
