"""Brick I/O in worker threads that can be abandoned, so that a hung disk blocks only its own thread.

Every outcome is reported to `Bricks`. An abandoned write removes its own file when it finishes. Until then nothing else
is written to that brick, so the cleanup cannot remove another write's file.
"""

import errno
import threading
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from enum import Enum, auto
from time import perf_counter
from typing import Final, TypeAlias, TypeVar, cast

import trio

from dwd.codec.buffer_pool import Buffer
from dwd.ec.layout import ShardRange
from dwd.ec.segment_image import ShardImage
from dwd.model.buckets import BUCKET_CALL_S_MAX, is_bucket
from dwd.model.errors import BrickFault, CorruptShard, DwError, FormatTooNew, ShardMissing, is_exhaustion
from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.model.trace import SpanScope
from dwd.ports import Brick
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.consensus.leader_term import still_holds
from dwd.system.runtime.cores import scaled
from dwd.system.runtime.delays import DELAYS
from dwd.system.runtime.pausable_timeout import allowing
from dwd.system.runtime.stall_limiter import StallLimiter

_T = TypeVar("_T")
ShardLocation: TypeAlias = tuple[Brick, SegmentId, ShardIndex]

_ABANDON_S_MAX: Final = 5.0  # timeout for removing unreferenced shards; leftovers are swept soon
_REPLY_TIMEOUT_S: Final = 60.0  # per shard; without it a hung disk would block scrub, healing or GC forever
_CALLS_MAX: Final = 32  # awaited calls on up to four cores; further calls queue. Four 4+2 segments need 24.
_BRICK_CALLS_MAX: Final = 16  # likewise for one disk, including the calls that have stalled
_STALL_S: Final = 0.5  # after this, a call counts only for its own disk, so that hung disks do not block the others


class _NoLimit:
    """A thread limiter that, unlike an infinite CapacityLimiter, does not cost a turn of the event loop."""

    async def acquire_on_behalf_of(self, _: object) -> None:
        pass

    def release_on_behalf_of(self, _: object) -> None:
        pass


_UNBOUNDED: Final = cast("trio.CapacityLimiter", _NoLimit())  # for abandonable threads; none starts on a late brick
UNREADABLE: Final = (CorruptShard, BrickFault, FormatTooNew)  # errors that reading a shard may raise


class _WriteState(Enum):
    WAITING = auto()  # for a worker thread
    RUNNING = auto()
    ENDED = auto()
    GIVEN_UP = auto()


class ShardWrite:
    """A write of one shard to one brick. The worker thread and the caller agree on its state under a lock.

    Only the leader replaces existing shards (see `dwd.storage.consensus.leader_term`), and it removes nothing once its
    term has ended. An existing shard that verifies is also kept: another task has already repaired it, and because
    segments are write-once its content is identical. Removing it first would open a window in which a power failure
    loses an intact shard.
    """

    def __init__(self, brick: Brick, segment: SegmentId, index: ShardIndex, *, replaces: bool = False) -> None:
        self.brick = brick
        self.segment = segment
        self.index = index
        self._replaces = replaces  # remove the existing shard first, unless it is intact
        self._created = False
        self.failure: DwError | None = None
        self._began: float | None = None
        self._ended: float | None = None
        self._state = _WriteState.WAITING
        self._lock = threading.Lock()

    @property
    def place(self) -> ShardLocation:
        """The brick, segment and index that this write targets."""
        return self.brick, self.segment, self.index

    @property
    def stored(self) -> bool:
        """Whether the shard is durable on its brick."""
        return self._state is _WriteState.ENDED and self.failure is None

    @property
    def undoable(self) -> bool:
        """Whether this write created the shard and made it durable."""
        return self.stored and self._created

    @property
    def seconds(self) -> float | None:
        """The time the brick took, or has taken so far; None if the write has not started."""
        if self._began is None:
            return None
        return (perf_counter() if self._ended is None else self._ended) - self._began

    def perform(self, image: ShardImage, when_late: Callable[[], None]) -> None:
        """Write the shard in the worker thread. If it was abandoned, remove the file and call `when_late`."""
        with self._lock:
            if not self._may_touch():
                self._state = _WriteState.GIVEN_UP
            if self._state is _WriteState.GIVEN_UP:
                return  # abandoned before it started
            self._state = _WriteState.RUNNING
        self._began = perf_counter()
        try:
            if not (self._replaces and self._verify_or_remove()):
                with _traced("write shard", self.brick.id):
                    self.brick.write_shard(self.segment, self.index, image)
                self._created = True
        except DwError as failure:
            self.failure = failure
        self._ended = perf_counter()
        with self._lock:
            late = self._state is _WriteState.GIVEN_UP
            self._state = _WriteState.ENDED
        if late:
            if self._created and self._may_touch():
                with suppress(BrickFault):
                    self.brick.remove_shard(self.segment, self.index)
                self.failure = BrickFault(f"brick {self.brick.id} took too long to write a shard")
            when_late()

    def _verify_or_remove(self) -> bool:
        """Return whether the existing shard is intact, and remove it if it is not. Raises BrickFault."""
        try:
            self.brick.verify_shard(self.segment, self.index)
        except ShardMissing:
            return False
        except UNREADABLE as fault:
            if is_exhaustion(fault):
                raise  # the shard may be intact
            self.brick.remove_shard(self.segment, self.index)
            return False
        return True

    def _may_touch(self) -> bool:
        """Return whether the existing shard may be removed."""
        return not self._replaces or still_holds()

    def give_up(self) -> bool:
        """Abandon the write and return whether its thread is still running."""
        with self._lock:
            running = self._state is _WriteState.RUNNING
            if self._state is not _WriteState.ENDED:
                self._state = _WriteState.GIVEN_UP
        return running


class ShardRead:
    """A read of one shard range from one brick."""

    def __init__(self, brick: Brick, segment: SegmentId, part: ShardRange) -> None:
        self.brick = brick
        self.segment = segment
        self.part = part
        self.found: Buffer | None = None
        self.failure: CorruptShard | BrickFault | FormatTooNew | None = None
        self.given_up = False  # the caller no longer waits for the thread, which must set `answered`
        self.answered = trio.Event()

    @property
    def ended(self) -> bool:
        """Whether the read has returned data or failed."""
        return self.found is not None or self.failure is not None

    def perform(self, token: trio.lowlevel.TrioToken) -> None:
        """Read the range. Runs in the worker thread."""
        part = self.part
        try:
            self.found = _read_waiting(self.brick, self.segment, part.index, part.offset, part.length)
        except UNREADABLE as failure:
            self.failure = failure
        if self.given_up:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(self.answered.set)


class BrickCalls:
    """The single entry point for shard reads and writes."""

    def __init__(self, bricks: Bricks, *, owns: Callable[[SegmentId], bool]) -> None:
        self._bricks = bricks
        self._calls = StallLimiter(scaled(_CALLS_MAX), _STALL_S)
        self._brick_calls = defaultdict[BrickId, trio.CapacityLimiter](
            lambda: trio.CapacityLimiter(scaled(_BRICK_CALLS_MAX, 2))
        )
        self._computations = trio.CapacityLimiter(scaled(_CALLS_MAX))
        self._bucket_calls = trio.CapacityLimiter(_CALLS_MAX)  # separate, so that an outage does not block the disks
        self.owns: Final = owns  # false if another group may refer to the segment
        self.left_behind: Counter[BrickId] = Counter()  # unreferenced shards that may remain, per brick

    @asynccontextmanager
    async def _limiter(self, brick: Brick) -> AsyncIterator[None]:
        if is_bucket(brick.id):
            async with self._bucket_calls:
                yield
        else:
            slots = self._brick_calls[brick.id]
            try:
                slots.acquire_nowait()
            except trio.WouldBlock:
                await slots.acquire()
            try:
                async with self._calls:
                    yield
            finally:
                slots.release()

    async def call(self, brick: Brick, function: Callable[[], _T], *, timed: bool = False) -> _T:
        """Run a brick operation in a worker thread. Cancellation abandons the thread.

        Set `timed` for reads, whose duration is recorded as the brick's latency. Exceptions from `function` propagate.

        Raises:
            BrickFault: the call timed out.
        """
        async with self._limiter(brick):
            began = trio.current_time()
            failure: DwError | None = None
            try:
                return await _call_with_timeout(brick, function)
            except DwError as raised:
                failure = raised
                raise
            finally:
                self._bricks.report(brick.id, trio.current_time() - began if timed else None, failure)

    async def remove(self, brick: Brick, removal: Callable[[], _T]) -> _T:
        """Run an operation that removes a shard. Raises BrickFault.

        An abandoned removal counts as a late write, so that it cannot remove a shard placed there in the meantime.
        """
        ended, token = threading.Event(), trio.lowlevel.current_trio_token()

        def perform() -> _T:
            try:
                return removal()
            finally:
                ended.set()
                with suppress(trio.RunFinishedError):
                    token.run_sync_soon(self._bricks.write_ended, brick.id, ended)

        try:
            return await self.call(brick, perform)
        except BrickFault:
            if not ended.is_set():
                self._bricks.write_is_late(brick.id, ended)
            raise

    async def abandon(self, shards: Collection[ShardLocation], *, while_leading: bool = False) -> set[BrickId]:
        """Remove unreferenced shards, even if cancelled, and return the bricks that failed or timed out.

        With `while_leading`, nothing is removed once another node may be leader, because it could reference these
        shards.
        """
        kept = Counter(brick.id for brick, _, _ in shards)

        async def remove(brick: Brick, segment: SegmentId, index: ShardIndex) -> None:
            def perform() -> None:
                if (not while_leading or still_holds()) and self.owns(segment):
                    brick.remove_shard(segment, index)

            with suppress(BrickFault):
                await self.call(brick, perform)
                kept[brick.id] -= 1

        with trio.CancelScope(shield=True, deadline=trio.current_time() + _ABANDON_S_MAX):
            async with trio.open_nursery() as nursery:
                for shard in shards:
                    nursery.start_soon(remove, *shard)
        self.left_behind += kept
        return set(+kept)

    async def compute(self, function: Callable[[], _T]) -> _T:
        """Run a function that does no disk I/O in a worker thread."""
        return await trio.to_thread.run_sync(function, limiter=self._computations)

    async def read(self, brick: Brick, segment: SegmentId, index: ShardIndex, offset: int, length: int) -> Buffer:
        """Read and verify a range of a shard's body. Raises the same errors as `Brick.read`."""
        return await self.call(brick, lambda: _read_waiting(brick, segment, index, offset, length), timed=True)

    async def request(self, read: ShardRead, timeout_s: float) -> float:
        """Run a read and return the seconds waited. After `timeout_s`, the result arrives later or never."""
        async with self._calls:
            began = trio.current_time()
            with trio.move_on_after(timeout_s):
                await trio.to_thread.run_sync(
                    read.perform, trio.lowlevel.current_trio_token(), limiter=_UNBOUNDED, abandon_on_cancel=True
                )
        read.given_up = True
        seconds = trio.current_time() - began
        self._bricks.report(read.brick.id, seconds, read.failure)
        return seconds

    async def attempt(self, work: Callable[[], _T], timeout_s: float) -> _T | None:
        """Run `work`, which changes nothing, in a thread. Return None after `timeout_s`. The caller limits these."""
        with trio.move_on_after(timeout_s):
            return await trio.to_thread.run_sync(work, limiter=_UNBOUNDED, abandon_on_cancel=True)
        return None

    async def write(self, write: ShardWrite, image: ShardImage) -> None:
        """Write a shard. The outcome is recorded in `write`, even if a deadline cancels this call."""
        when_late = self.when_late(write)
        async with self._limiter(write.brick):
            try:
                await trio.to_thread.run_sync(
                    write.perform, image, when_late, limiter=_UNBOUNDED, abandon_on_cancel=True
                )
            finally:
                self.end(write)

    def when_late(self, write: ShardWrite) -> Callable[[], None]:
        """Return the callback that the thread of an abandoned write calls when it finishes."""
        token = trio.lowlevel.current_trio_token()
        brick_id = write.brick.id

        def notify() -> None:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(self._bricks.write_ended, brick_id, write)

        return notify

    def end(self, write: ShardWrite) -> None:
        """Stop waiting for a write, whether it has finished, is still running or never started."""
        if write.give_up():
            self._bricks.write_is_late(write.brick.id, write)
        if write.seconds is not None:
            self._bricks.report(write.brick.id, write.seconds, write.failure)

    def note(self, brick_id: BrickId, seconds: float) -> None:
        """Record how long a brick took to respond, or has blocked a thread so far."""
        self._bricks.report(brick_id, seconds, None)


async def _call_with_timeout(brick: Brick, function: Callable[[], _T]) -> _T:
    timeout_s = BUCKET_CALL_S_MAX if is_bucket(brick.id) else _REPLY_TIMEOUT_S
    failure: DwError = BrickFault(f"brick {brick.id} has not responded for {timeout_s:.0f} s")
    async with allowing(timeout_s):
        try:
            return await trio.to_thread.run_sync(function, limiter=_UNBOUNDED, abandon_on_cancel=True)
        except DwError as raised:  # raising here would wrap it in an exception group
            failure = raised
    raise failure


@contextmanager
def _traced(operation: str, brick: BrickId) -> Iterator[None]:
    """Record a brick operation in a worker thread as a delay and a trace span."""
    with DELAYS.during("brick", str(brick)), SpanScope(operation, facts={"brick": brick}):
        yield


def _read_waiting(brick: Brick, segment: SegmentId, index: ShardIndex, offset: int, length: int) -> Buffer:
    with _traced("read shard", brick.id):
        data = brick.read(segment, index, offset, length, wait=True)
    if data is None:
        raise BrickFault(f"brick {brick.id} returned no data: {errno.errorcode[errno.EIO]}")
    return data
