"""Make the log and the state store survive a power cut: syncs, the barriers that wait for them, and flushes.

The store is flushed in the background, never ahead of the synced log; what both have, the log forgets.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import perf_counter
from typing import Protocol

import outcome
import trio
from outcome import Outcome as Result

from dwd.model.errors import Fault, NoSpace
from dwd.model.ids import LogIndex
from dwd.model.units import MIB
from dwd.ports import DurableStore, ReachKeeper, Wal
from dwd.raft.record import RecordPositions
from dwd.services.timing.beats import next_beat, until_next_beat
from dwd.services.timing.delays import DELAYS
from dwd.services.timing.durations import Durations

_FLUSH_S = 1.0  # the store is written behind at least this often
_FLUSH_ROWS = 40_000  # or when so much is pending: each row costs some 300 bytes, and a flush most pages that it meets
_FLUSH_BYTES = 16 * MIB  # of keys and values
_BEHIND_ROWS = 80_000  # clients wait
_BEHIND_BYTES = 64 * MIB
_QUICK_S = 0.0005  # to be told by a thread takes some 0.2 ms longer than to wait for it: so quick a disk is waited for
_PATIENCE_S = 0.002  # with a disk that was quick until now
_HANG_S = 3.0  # some election time-outs: so long one is worth waiting for, rather than that another node leads
_SLOWED = 8  # syncs, over which their times are averaged
_SYNC_S = 1.0  # what nobody fsynced survives a power cut after this long


class GatheredSyncs(Protocol):
    """For who takes several requests in one turn: those that want a sync share it."""

    def gather(self) -> None:
        """Begin none until sync_gathered(), which is to follow in this turn of the loop or the next."""

    def sync_gathered(self) -> None:
        """One for all who wait. A quick disk is waited for, so that they are told at once."""

    def sync_beside(self, pump: Callable[[], None]) -> None:
        """Call `pump`, which logs what somebody will want durable: a quick disk syncs it while it is applied."""

    def hurry(self) -> None:
        """Another region waits until what is logged next is durable: any disk syncs it while it is applied."""


class _Patience:
    """A loop that waits for a thread, but not for ever: both agree on whether it was in time."""

    def __init__(self) -> None:
        self._running = threading.Lock()  # as an event, without the Python of a condition
        self._running.acquire()
        self._agreeing = threading.Lock()
        self._result: Result[None] | None = None
        self._is_over = False

    def meet(self, result: Result[None]) -> bool:
        """In the thread: whether somebody still waits, and has it now."""
        with self._agreeing:
            if self._is_over:
                return False
            self._result = result
        self._running.release()
        return True

    def wait(self) -> Result[None] | None:
        """In the loop: what came of it; None: it takes longer."""
        self._running.acquire(timeout=_PATIENCE_S)
        with self._agreeing:
            self._is_over = True
            return self._result


def _nothing() -> None:
    """Whoever waits is told in any case."""


class Durability:
    """Owns the threads that wait for the disks of one group."""

    def __init__(
        self,
        wal: Wal,
        reach: ReachKeeper,
        store: DurableStore,
        positions: RecordPositions,
        forget: Callable[[LogIndex], LogIndex],
    ) -> None:
        """`forget` is told what the store has for good, and says from where on the log in the file is still needed."""
        self._wal = wal
        self._reach = reach
        self._store = store
        self._positions = positions
        self._forget = forget
        self._waiting: deque[tuple[int, Callable[[], None]]] = deque()  # by record, in order
        self._syncing = 0
        self._gathers = False
        self._is_expected = False  # that what is appended next is to be synced
        self._is_hurried = False  # likewise, and nobody is to wait for that here
        self._beside: _Patience | None = None  # of the sync that was begun for it
        self._applied_at = 0.0  # until then the loop had other things to do than to wait for that one
        self._usual_sync_s = _QUICK_S  # of late
        self._awaited_since: float | None = None  # a sync that consensus waits for
        self._sync_ended = trio.Event()  # replaced at each sync
        self._failed = trio.Event()
        self._failure: BaseException | None = None
        self._flush_wanted = trio.Event()
        self._flushed = trio.Event()  # replaced at each flush
        self.flushing = trio.Lock()  # whoever has it may let a thread write the store
        self.barriers = 0
        self.syncs = 0
        self.sync_times = Durations()

    # The log

    @property
    def is_durable(self) -> bool:
        """Whether everything in the log would survive a power cut."""
        return self._wal.synced_sequence == self._wal.appended_sequence

    def when_durable(self, done: Callable[[], None]) -> None:
        """Call `done` once everything in the log so far would survive a power cut: now, or from a later turn.

        All who wait at once share one sync, and it costs no task: fsync is the slowest thing that programs do
        often, and most of what it took beside the disk was tasks waking each other.
        """
        self.barriers += 1
        if self.is_durable:
            done()
            return
        self._waiting.append((self._wal.appended_sequence, done))
        if not self._gathers:
            self._sync_soon()

    def gather(self) -> None:
        """As GatheredSyncs."""
        self._gathers = True

    def sync_gathered(self) -> None:
        """As GatheredSyncs."""
        self._gathers = False
        if self._waiting and not self._syncing and (result := self._sync_patiently(_nothing)) is not None:
            self._synced(result, _nothing)

    def sync_beside(self, pump: Callable[[], None]) -> None:
        """As GatheredSyncs."""
        self._is_expected = True
        try:
            pump()
        finally:  # a sync that nobody takes note of would count as under way for ever
            beside, self._beside, self._is_expected = self._beside, None, False
            if beside is not None:
                self._applied_at = perf_counter()
                if (result := beside.wait()) is not None:
                    self._synced(result, _nothing)

    def hurry(self) -> None:
        """As GatheredSyncs."""
        self._is_hurried = True

    def appended(self) -> None:
        """Entries are in the log that count without a sync, and are about to be applied."""
        is_waited_for = self._is_expected and self.is_quick
        is_hurried, self._is_hurried = self._is_hurried, False
        if self._syncing or not (is_waited_for or is_hurried):
            return
        begun = threading.Lock()
        begun.acquire()

        def sync() -> None:
            begun.release()
            self._timed_sync()

        if is_waited_for:
            self._beside = self._begin_sync(sync, _nothing)
        else:
            self._start(sync, _nothing)
        begun.acquire(timeout=_QUICK_S)  # else the thread would not get the interpreter's lock until all is applied

    def _sync_soon(self) -> None:
        """Begin a sync in a thread, unless one is under way: its end begins the next."""
        if not self._syncing:
            self.sync(_nothing)

    def sync(self, done: Callable[[], None]) -> None:
        """Make all that is in the log durable, in a thread, and call `done` from a later turn; not if it fails."""
        self._start(self._timed_sync, done)

    def _start(self, sync: Callable[[], None], done: Callable[[], None]) -> None:
        self._syncing += 1
        token = trio.lowlevel.current_trio_token()

        def deliver(result: Result[None]) -> None:
            token.run_sync_soon(self._synced, result, done)

        trio.lowlevel.start_thread_soon(sync, deliver)

    @property
    def is_quick(self) -> bool:
        """Whether the log's disks are so quick that it takes longer to let a thread wait for them."""
        return self._usual_sync_s < _QUICK_S

    @property
    def hangs(self) -> bool:
        """Whether the sync of sync_at_once() takes longer than a disk that works should."""
        return self._awaited_since is not None and trio.current_time() - self._awaited_since > _HANG_S

    def sync_here(self) -> None:
        """Make all that is in the log durable. Blocks. Raises WalFault."""
        self.syncs += 1
        self._timed_sync()

    def sync_at_once(self, done: Callable[[], None]) -> bool:
        """Make all that is in the log durable, and wait for it as long as a quick disk takes: whether it is done.

        If not, it is as after sync(): a disk that was quick until now may hang, and the loop must not. Raises WalFault.
        """

        def is_done() -> None:
            self._awaited_since = None
            done()

        self._awaited_since = trio.current_time()
        result = self._sync_patiently(is_done)
        if result is None:
            return False
        self._awaited_since = None
        self._syncing -= 1
        self.syncs += 1
        result.unwrap()
        return True

    def _sync_patiently(self, late: Callable[[], None]) -> Result[None] | None:
        """What came of a sync, which still counts as under way; None: it takes longer, and is as sync(late)."""
        if not self.is_quick:
            self.sync(late)
            return None
        return self._begin_sync(self._timed_sync, late).wait()

    def _begin_sync(self, sync: Callable[[], None], late: Callable[[], None]) -> _Patience:
        """In a thread. Who calls this must wait for it."""
        self._syncing += 1
        token = trio.lowlevel.current_trio_token()
        patience = _Patience()

        def deliver(result: Result[None]) -> None:
            if not patience.meet(result):
                token.run_sync_soon(self._synced, result, late)

        trio.lowlevel.start_thread_soon(sync, deliver)
        return patience

    def _sync_log(self) -> None:
        """In a worker thread. How long the log is counts when that is durable: a crash between may leave it shorter."""
        end = self._wal.end
        with DELAYS.during("log"):
            self._wal.sync()
            self._reach.keep(end)

    def _timed_sync(self) -> None:
        begun = perf_counter()
        self._sync_log()
        ended = perf_counter()
        self.sync_times.add(ended - begun)
        # A quick disk takes 20 ms now and then, as beside a flush: that must not outweigh the next twenty syncs.
        waited = min(ended - max(begun, self._applied_at), 2 * _QUICK_S)
        self._usual_sync_s += (waited - self._usual_sync_s) / _SLOWED

    async def sync_now(self) -> None:
        """Return when all that is in the log is durable."""
        await trio.to_thread.run_sync(self._sync_log)

    def _synced(self, result: Result[None], done: Callable[[], None]) -> None:
        self._syncing -= 1
        self.syncs += 1
        self._sync_ended.set()
        self._sync_ended = trio.Event()
        if isinstance(result, outcome.Error):
            self.fail(result.error)
            return
        self._tell_durable()
        done()

    def _tell_durable(self) -> None:
        """Also after a flush, which syncs the log as well."""
        waiting = self._waiting
        while waiting and waiting[0][0] <= self._wal.synced_sequence:
            waiting.popleft()[1]()
        if waiting:
            self._sync_soon()

    # The state store

    @property
    def is_behind(self) -> bool:
        """Whether more is waiting to be flushed than memory should hold."""
        store = self._store
        return store.pending_rows > _BEHIND_ROWS or store.pending_bytes > _BEHIND_BYTES

    async def catch_up(self) -> None:
        """Wait while the state store is behind: its disk is slower than those who ask."""
        while self.is_behind:
            self._flush_wanted.set()
            await self._flushed.wait()

    def look(self) -> None:
        """Flush soon, if enough is pending."""
        if self._store.pending_rows > _FLUSH_ROWS or self._store.pending_bytes > _FLUSH_BYTES:
            self._flush_wanted.set()

    async def flush(self) -> None:
        """Make the state store as durable as the log; then the log may forget."""
        # A flush that was begun must end: shielded, and one at a time (invariant K2).
        with trio.CancelScope(shield=True):
            async with self.flushing:
                await self._flush()

    async def _flush(self) -> None:
        if not self._store.begin_flush():
            return
        await trio.to_thread.run_sync(self._write_flush)
        self._store.end_flush()
        self._tell_durable()
        await self.release()
        flushed, self._flushed = self._flushed, trio.Event()
        flushed.set()

    def _write_flush(self) -> None:
        """In a worker thread: the store must not get ahead of the log."""
        self._sync_log()
        self._store.write_flush()

    async def release(self) -> None:
        """Let the log forget what it need not keep."""
        needed = self._forget(self._store.durable_index)
        await trio.to_thread.run_sync(self._wal.forget_before, self._positions.release(needed))

    # The tasks

    def fail(self, failure: BaseException) -> None:
        """End it all."""
        self._failure = self._failure or failure
        self._failed.set()

    @contextmanager
    def ending(self) -> Iterator[None]:
        """A disk that fails in a turn that nobody asked for ends the process, from run()."""
        try:
            yield
        except (Fault, NoSpace) as failure:  # the second: for the log
            self.fail(failure)

    async def run(self) -> None:
        """Sync now and then, flush the store behind; what fails ends it all."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._sync_now_and_then)
                nursery.start_soon(self._flush_loop)
                await self._failed.wait()
                if self._failure is not None:
                    raise self._failure
        finally:
            # A sync that was begun must end before the log is closed.
            with trio.CancelScope(shield=True):
                while self._syncing:
                    await self._sync_ended.wait()

    async def _sync_now_and_then(self) -> None:
        while True:
            await next_beat(_SYNC_S)
            if not self.is_durable:
                self._sync_soon()

    async def _flush_loop(self) -> None:
        while True:
            with until_next_beat(_FLUSH_S):
                await self._flush_wanted.wait()
            self._flush_wanted = trio.Event()
            if self._store.applied_index != self._store.durable_index:  # else it would take the loop a turn for nothing
                await self.flush()
