"""Call bricks in worker threads that may be left behind: a disk that hangs costs its thread, and nobody waits.

Rules: every outcome is reported to Bricks. A write that is given up removes its own file when it ends; until
then nothing else is written to that brick, so that it removes nobody else's.
"""

import errno
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from time import perf_counter
from typing import Final, TypeAlias, TypeVar

import trio

from dwd.codec.memory import Buffer
from dwd.ec.layout import ShardRange
from dwd.ec.segment_image import ShardImage
from dwd.model.errors import BrickFault, CorruptShard, DwError, FormatTooNew, ShardMissing
from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.model.trace import Stretch
from dwd.ports import Brick
from dwd.services.bricks.bricks import Bricks
from dwd.services.consensus.lead import still_holds
from dwd.services.timing.allowance import allowing
from dwd.services.timing.delays import DELAYS

_T = TypeVar("_T")
ShardPlace: TypeAlias = tuple[Brick, SegmentId, ShardIndex]

_ABANDON_S_MAX: Final = 5.0  # for removing shards that no record will name; what is left is swept soon
_ANSWER_S_MAX: Final = 60.0  # about one shard; else a disk that hangs would end scrub, healing or collection for good
_CALLS_MAX: Final = 32  # that somebody waits for; the next ones wait for these. Four segments of 4+2 are 24 already.
_UNBOUNDED: Final = trio.CapacityLimiter(float("inf"))  # threads left behind: none is begun on a brick that is late


UNREADABLE: Final = (CorruptShard, BrickFault, FormatTooNew)  # what reading a shard may raise


class _Fate(Enum):
    WAITING = auto()  # for its thread
    RUNNING = auto()
    ENDED = auto()
    GIVEN_UP = auto()


class ShardWrite:
    """One shard on its way to one brick. Its thread and the one who waits agree on its fate under a lock.

    One that replaces what lies there is a leader's (consensus/lead.py): when the lead is over nothing is removed.
    Nor is a shard that is sound by then: whoever else met the damage had it mended, and segments are written once, so
    it is the same. To remove it first would open a window in which a power cut takes a shard that was whole.
    """

    def __init__(self, brick: Brick, segment: SegmentId, index: ShardIndex, *, replaces: bool = False) -> None:
        self.brick = brick
        self.segment = segment
        self.index = index
        self._replaces = replaces  # what lies there is removed first, if it is not sound
        self._made = False
        self.failure: DwError | None = None
        self._began: float | None = None
        self._ended: float | None = None
        self._fate = _Fate.WAITING
        self._lock = threading.Lock()

    @property
    def place(self) -> ShardPlace:
        """Where the shard lies, once it does."""
        return self.brick, self.segment, self.index

    @property
    def stored(self) -> bool:
        """Whether the shard is durable on its brick."""
        return self._fate is _Fate.ENDED and self.failure is None

    @property
    def undoable(self) -> bool:
        """Whether the shard is durable on its brick because of this, and was not before."""
        return self.stored and self._made

    @property
    def seconds(self) -> float | None:
        """What the brick took, or has taken until now; None: it was not asked."""
        if self._began is None:
            return None
        return (perf_counter() if self._ended is None else self._ended) - self._began

    def perform(self, image: ShardImage, when_late: Callable[[], None]) -> None:
        """In the thread: write; if nobody waits any more, remove the file and call `when_late`."""
        with self._lock:
            if not self._may_touch():
                self._fate = _Fate.GIVEN_UP
            if self._fate is _Fate.GIVEN_UP:
                return  # before it began
            self._fate = _Fate.RUNNING
        self._began = perf_counter()
        try:
            if not (self._replaces and self._is_sound()):
                with _asked("write shard", self.brick.id):
                    self.brick.write_shard(self.segment, self.index, image)
                self._made = True
        except DwError as failure:
            self.failure = failure
        self._ended = perf_counter()
        with self._lock:
            late = self._fate is _Fate.GIVEN_UP
            self._fate = _Fate.ENDED
        if late:
            if self._made and self._may_touch():
                with suppress(BrickFault):
                    self.brick.remove_shard(self.segment, self.index)
                self.failure = BrickFault(f"brick {self.brick.id} took too long to write a shard")
            when_late()

    def _is_sound(self) -> bool:
        """Of what lies there; what is not sound lies there no more. Raises BrickFault."""
        try:
            self.brick.verify_shard(self.segment, self.index)
        except ShardMissing:
            return False
        except UNREADABLE:
            self.brick.remove_shard(self.segment, self.index)
            return False
        return True

    def _may_touch(self) -> bool:
        """Whether what lies there may be removed."""
        return not self._replaces or still_holds()

    def give_up(self) -> bool:
        """Wait no longer; whether the thread is still in it."""
        with self._lock:
            running = self._fate is _Fate.RUNNING
            if self._fate is not _Fate.ENDED:
                self._fate = _Fate.GIVEN_UP
        return running


class ShardRead:
    """A range of a shard that a brick was asked for."""

    def __init__(self, brick: Brick, segment: SegmentId, part: ShardRange) -> None:
        self.brick = brick
        self.segment = segment
        self.part = part
        self.found: Buffer | None = None
        self.failure: CorruptShard | BrickFault | FormatTooNew | None = None
        self.given_up = False  # nobody waits for the thread: it is to set `answered`
        self.answered = trio.Event()

    @property
    def ended(self) -> bool:
        """Whether there is an answer."""
        return self.found is not None or self.failure is not None

    def perform(self, token: trio.lowlevel.TrioToken) -> None:
        """In the thread."""
        part = self.part
        try:
            self.found = _read_waiting(self.brick, self.segment, part.index, part.offset, part.length)
        except UNREADABLE as failure:
            self.failure = failure
        if self.given_up:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(self.answered.set)


class BrickCalls:
    """All reading and writing of shards goes through here."""

    def __init__(self, bricks: Bricks) -> None:
        self._bricks = bricks
        self._calls = trio.CapacityLimiter(_CALLS_MAX)
        self.left_behind: Counter[BrickId] = Counter()  # shards that nobody will name, where they may still lie

    async def call(self, brick: Brick, function: Callable[[], _T], *, timed: bool = False) -> _T:
        """Perform something on a brick in a thread. Cancelled, it leaves the thread behind.

        `timed`: it is a read, whose time tells how fast the brick is.

        Raises:
            What the function raises; BrickFault: it does not return.
        """
        async with self._calls:
            began = trio.current_time()
            failure: DwError | None = None
            try:
                return await _answer_of(brick, function)
            except DwError as raised:
                failure = raised
                raise
            finally:
                self._bricks.report(brick.id, trio.current_time() - began if timed else None, failure)

    async def remove(self, brick: Brick, removal: Callable[[], _T]) -> _T:
        """Perform what takes a shard away. Raises BrickFault.

        One that is given up counts as a late write: it must not take a shard that is named there anew meanwhile.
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

    async def abandon(self, shards: Collection[ShardPlace], *, while_leading: bool = False) -> set[BrickId]:
        """Remove shards that no record will name, also when cancelled; the bricks that would not, or not in time.

        `while_leading`: not once another may lead, and name them.
        """
        kept = Counter(brick.id for brick, _, _ in shards)

        async def remove(brick: Brick, segment: SegmentId, index: ShardIndex) -> None:
            def perform() -> None:
                if not while_leading or still_holds():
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
        """Perform something that no disk can stall in a thread."""
        return await trio.to_thread.run_sync(function, limiter=self._calls)

    async def read(self, brick: Brick, segment: SegmentId, index: ShardIndex, offset: int, length: int) -> Buffer:
        """A verified range of a shard's body. Raises as Brick.read does."""
        return await self.call(brick, lambda: _read_waiting(brick, segment, index, offset, length), timed=True)

    async def ask(self, asked: ShardRead, patience_s: float) -> float:
        """Perform a read; the seconds it took. After `patience_s` its answer comes later, if ever."""
        async with self._calls:
            began = trio.current_time()
            with trio.move_on_after(patience_s):
                await trio.to_thread.run_sync(
                    asked.perform, trio.lowlevel.current_trio_token(), limiter=_UNBOUNDED, abandon_on_cancel=True
                )
            asked.given_up = True
            seconds = trio.current_time() - began
        self._bricks.report(asked.brick.id, seconds, asked.failure)
        return seconds

    async def perform(self, work: Callable[[], None], patience_s: float) -> None:
        """Perform something in a thread that reports of bricks itself; after `patience_s` it is left behind."""
        async with self._calls:
            with trio.move_on_after(patience_s):
                await trio.to_thread.run_sync(work, limiter=_UNBOUNDED, abandon_on_cancel=True)

    async def write(self, write: ShardWrite, image: ShardImage) -> None:
        """Write a shard; what came of it is in `write`, also after a deadline has cancelled this."""
        when_late = self.when_late(write)
        async with self._calls:
            try:
                await trio.to_thread.run_sync(
                    write.perform, image, when_late, limiter=_UNBOUNDED, abandon_on_cancel=True
                )
            finally:
                self.end(write)

    def when_late(self, write: ShardWrite) -> Callable[[], None]:
        """What the thread of a write calls when nobody waits for it any more."""
        token = trio.lowlevel.current_trio_token()
        number = write.brick.id

        def tell() -> None:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(self._bricks.write_ended, number, write)

        return tell

    def end(self, write: ShardWrite) -> None:
        """Wait no longer for a write, which ended or not, or was never begun."""
        if write.give_up():
            self._bricks.write_is_late(write.brick.id, write)
        if write.seconds is not None:
            self._bricks.report(write.brick.id, write.seconds, write.failure)

    def note(self, number: BrickId, seconds: float) -> None:
        """A brick answered, or kept a thread waiting, for so long."""
        self._bricks.report(number, seconds, None)


async def _answer_of(brick: Brick, function: Callable[[], _T]) -> _T:
    failure: DwError = BrickFault(f"brick {brick.id} has not answered for {_ANSWER_S_MAX:.0f} s")
    async with allowing(_ANSWER_S_MAX):
        try:
            return await trio.to_thread.run_sync(function, limiter=_UNBOUNDED, abandon_on_cancel=True)
        except DwError as raised:  # from here it would come out in a group
            failure = raised
    raise failure


@contextmanager
def _asked(what: str, brick: BrickId) -> Iterator[None]:
    """In a thread, a brick does something that somebody waits for."""
    with DELAYS.during("brick", str(brick)), Stretch(what, facts={"brick": brick}):
        yield


def _read_waiting(brick: Brick, segment: SegmentId, index: ShardIndex, offset: int, length: int) -> Buffer:
    with _asked("read shard", brick.id):
        data = brick.read(segment, index, offset, length, wait=True)
    if data is None:
        raise BrickFault(f"brick {brick.id} gave no answer: {errno.errorcode[errno.EIO]}")
    return data
