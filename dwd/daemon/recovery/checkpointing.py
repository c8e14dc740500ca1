"""The schedule of a node's metadata checkpoints, and retention of the log that continues from the newest one.

A node without peers keeps its log back to its newest checkpoint, so the loss of the state store loses nothing. It takes
an early checkpoint when that log grows long, and gives the log up if it grows longer still or its disk fills.

Dead segments are kept while a checkpoint refers to them (dwd.daemon.recovery.hold), so early checkpoints are also taken
to free their space.
"""

import logging
import shutil
import threading
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio

from dwd.model.errors import DwError, StoreFailed
from dwd.model.ids import LogIndex
from dwd.model.units import MIB, NS_PER_S
from dwd.storage.bricks.buckets import Buckets
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metastore.checkpoints import (
    Checkpoint,
    find_checkpoints,
    mark_reached,
    mark_released,
    reached_index,
    released_index,
    write_checkpoint,
)
from dwd.storage.metastore.increments import (
    PartVerifier,
)
from dwd.storage.metastore.sqlite_snapshot import copy_bytes
from dwd.storage.segments.segments import Segments
from dwd.system.host.brick_claims import claim_brick
from dwd.system.host.data_dir import DataDirectory
from dwd.system.runtime.aligned_ticks import next_tick
from dwd.system.runtime.background import Attempt, run_loop, run_periodic
from dwd.system.runtime.waiting import Wakeup

_LOG_BYTES_MIN: Final = 64 * MIB  # a checkpoint is due when the log exceeds this and the state store's size
_LOG_FACTOR_MAX: Final = 3  # the log is not retained beyond this multiple of that limit
_FREE_BYTES_MIN: Final = 256 * MIB  # nor with less free space than this
_STOP_BYTES_MAX: Final = 32 * MIB  # a larger state store is not copied at a stop
_STOP_BYTES_MAX_WITH_PEERS: Final = 8 * MIB
_STOP_S_MAX: Final = 5.0
_WRITE_S_MIN: Final = 60.0  # timeout, in addition to the copy time
_BYTES_PER_S_MIN: Final = 2 * MIB
_EARLY_S_MIN: Final = 2.0  # delay before each checkpoint that is taken to free dead segments
_EARLY_BYTES_PER_S: Final = 1 * MIB  # a larger state store waits longer, which bounds the cost of those checkpoints
_MARK_S_MAX: Final = 2.0  # a brick that hangs must not keep space from being freed
_POLL_S: Final = 5.0
_RETRY_S: Final = 60.0
_EARLY_RETRY_S: Final = 10.0

_log = logging.getLogger("dwd.daemon")


def _oldest_index(checkpoints: Iterable[Checkpoint]) -> LogIndex:
    return min((checkpoint.seal.applied for checkpoint in checkpoints), default=LogIndex(0))


class Checkpointer:
    """The writer of one node's checkpoints."""

    def __init__(
        self,
        data_dir: DataDirectory,
        locations: BrickLocations,
        consensus: Consensus,
        metadata: Metadata,
        segments: Segments,
        buckets: Buckets,
    ) -> None:
        """Find the newest checkpoint. Blocks."""
        self._data_dir = data_dir
        self._locations = locations
        self._consensus = consensus
        self._metadata = metadata
        self._segments = segments
        self._buckets = buckets
        identity = locations.identity
        bricks = [locations.path(location.id) for location in identity.bricks]
        found = find_checkpoints(bricks, identity)
        self._newest = found[0].seal if found else None
        self._oldest = _oldest_index(found)
        self._released = released_index(bricks, identity.group)
        self._reached = reached_index(bricks, identity)
        self._marking = trio.CapacityLimiter(1)  # a thread that was abandoned on a hung disk still holds it
        self._wanted = self._released if found else LogIndex(0)  # the index that every checkpoint should reach
        self._wanted_changed = Wakeup()
        self._layout: object = None  # as of the newest checkpoint of this run, or of the start
        self._is_complete = False  # this run has written every copy of the newest checkpoint
        self._retains = True
        self._verifier = PartVerifier()
        self._lock = trio.Lock()
        self._writing = threading.Lock()  # a thread that was abandoned on a hung disk still holds it
        self._is_log_long()

    @property
    def last_success(self) -> int | None:
        """The Unix time of the newest checkpoint."""
        return None if self._newest is None else self._newest.taken // NS_PER_S

    @property
    def oldest(self) -> LogIndex | None:
        """The log index of the oldest checkpoint, 0 before the first, or None if no brick could hold one."""
        return self._oldest if self._bricks() else None

    @property
    def is_incomplete(self) -> bool:
        """Whether a checkpoint may refer to segments that were removed for lack of space."""
        return self._newest is not None and self._oldest < self._released

    async def mark_released(self, index: LogIndex) -> None:
        """Record that states before `index` may refer to removed segments."""
        if index > self._released:
            self._released = index
            mark = partial(mark_released, self._bricks(), self._locations.identity.group, index)
            with trio.move_on_after(_MARK_S_MAX):
                await trio.to_thread.run_sync(mark, abandon_on_cancel=True)

    async def at_start(self) -> None:
        """Mark the bricks before a sole node serves, so that any copy from before this start is recognized."""
        if self._newest is not None and self._consensus.alone:
            await self._consensus.try_flush()
            await self._mark_reached()

    async def _mark_reached(self) -> None:
        if (index := self._consensus.durable_index) > self._reached:
            self._reached = index
            mark = partial(mark_reached, self._bricks(), self._locations.identity.group, index)
            with trio.move_on_after(_MARK_S_MAX):
                await trio.to_thread.run_sync(mark, abandon_on_cancel=True, limiter=self._marking)

    def advance_to(self, index: LogIndex) -> None:
        """Request checkpoints until none is older than `index`."""
        self._wanted = max(self._wanted, index)
        self._wanted_changed.set()

    def _is_outdated(self) -> bool:
        return self.oldest is not None and self._oldest < self._wanted <= self._consensus.applied

    async def advance(self) -> None:
        """Take the checkpoints that advance_to() requests, until canceled."""
        await run_loop("early-checkpoint", self._advance_when_wanted, retry_on=DwError, retry_s=_EARLY_RETRY_S)

    async def _advance_when_wanted(self) -> None:
        while self.oldest is None or self._oldest >= self._wanted:
            await self._wanted_changed.wait()
        size = await trio.to_thread.run_sync(copy_bytes, self._data_dir.store)
        await trio.sleep(max(_EARLY_S_MIN, size / _EARLY_BYTES_PER_S))
        if self._is_outdated():
            await self.take()

    def log_needed_from(self, durable: LogIndex) -> LogIndex:
        """Return the index from which the log must be kept, given that the state store needs it from `durable`."""
        if not (self._retains and self._consensus.alone and self._locations.identity.bricks):
            return durable
        return LogIndex(0) if self._newest is None else min(durable, self._newest.applied)

    async def take(self) -> None:
        """Write a checkpoint, unless the newest one is current and intact. Raises DwError."""
        async with self._lock:
            await self._consensus.flush()
            size = await trio.to_thread.run_sync(copy_bytes, self._data_dir.store)
            await self._write(_WRITE_S_MIN + size * (self._copies() + 1) / _BYTES_PER_S_MIN, throttled=True)

    async def at_stop(self) -> None:
        """Write a final checkpoint if that is quick. A failure is logged, because the stop itself is clean."""
        limit = _STOP_BYTES_MAX if self._consensus.alone else _STOP_BYTES_MAX_WITH_PEERS
        await self._mark_reached()
        try:
            if not self._metadata.state.exists:
                return
            if copy_bytes(self._data_dir.store) > limit:
                _log.info("no checkpoint is written at this stop: the state store exceeds %d MiB", limit // MIB)
                return
            await self._write(_STOP_S_MAX, throttled=False)
        except DwError as failure:
            _log.warning("could not write a metadata checkpoint at this stop: %s", failure)

    async def watch(self) -> None:
        """Mark the bricks as in use, and take checkpoints that cannot wait for the schedule, until canceled."""
        self._layout = self._layout or self._current_layout()
        retry_at, claimed = 0.0, set[Path]()
        with ExitStack() as claims:

            async def step() -> None:
                nonlocal retry_at
                for path in () if self._locations.identity.group else set(self._bricks()) - claimed:
                    with suppress(OSError):  # the brick has just gone, or another process has marked it
                        claim = partial(claim_brick, path, self._locations.identity.volume)
                        claims.enter_context(await trio.to_thread.run_sync(claim, abandon_on_cancel=True))
                        claimed.add(path)
                await next_tick(_POLL_S)
                await self._mark_reached()
                is_due = self._is_log_long() or self._layout != self._current_layout()
                if is_due and trio.current_time() >= retry_at and not self._lock.locked():
                    with Attempt("checkpoint") as attempt:
                        async with trio.open_nursery() as nursery:
                            nursery.start_soon(run_periodic, "log-limit", _POLL_S, self._is_log_long)
                            await self.take()
                            nursery.cancel_scope.cancel()
                    if attempt.failure is not None:
                        retry_at = trio.current_time() + _RETRY_S

            await run_loop("checkpoint-schedule", step)

    def _is_log_long(self) -> bool:
        """Return whether the retained log calls for a checkpoint, and decide whether to go on retaining it."""
        data_dir = self._data_dir
        try:
            limit = max(_LOG_BYTES_MIN, data_dir.store.stat().st_size)
            length, free = data_dir.wal_bytes(), shutil.disk_usage(data_dir.path).free
        except (OSError, StoreFailed):
            return False  # the next scheduled checkpoint reports it
        self._retains = length <= _LOG_FACTOR_MAX * limit and free >= _FREE_BYTES_MIN
        return self._consensus.alone and length > limit and bool(self._locations.identity.bricks)

    def _current_layout(self) -> object:
        """Return what a recovery from the bricks must not miss: the bricks, version, members, addresses and moves."""
        nodes = [(node.id, node.address) for node in self._metadata.state.nodes() if node.is_present]
        table = self._metadata.state.partitions
        # Without peers, the only other copy of a partition that has just moved is in a checkpoint of its former group.
        moves = self._consensus.alone and {
            partition.id: partition.group
            for partition in table.by_id.values()
            if partition.generation and (partition.group or partition.is_visible)
        }
        return (
            self._locations.identity,
            nodes,
            self._buckets.present,
            moves,
        )

    def _bricks(self) -> list[Path]:
        locations, online = self._locations, self._segments.bricks
        return [locations.path(location.id) for location in locations.identity.bricks if location.id in online]

    def _copies(self) -> int:
        """Return one more than the number of brick failures that the strongest protection mode tolerates."""
        policies = [policy.protection.m for _, policy in self._metadata.state.policies() if policy.protection]
        return 1 + max([self._locations.identity.protection.m, *policies])

    async def _write(self, timeout_s: float, *, throttled: bool) -> None:
        layout, finished = self._current_layout(), threading.Event()
        identity, bricks, copies, newest = self._locations.identity, self._bricks(), self._copies(), self._newest
        if not identity.bricks:
            self._retains, self._layout = False, layout
            return
        is_current = newest is not None and newest.applied == self._consensus.statistics().durable
        is_current = is_current and self._is_complete and layout == self._layout and not self._is_outdated()

        def write() -> list[str]:
            if not self._writing.acquire(timeout=timeout_s):
                raise StoreFailed("an earlier checkpoint is still being written; check the bricks' disks")
            try:
                if is_current and newest is not None:
                    held = [
                        checkpoint for checkpoint in find_checkpoints(bricks, identity) if checkpoint.seal == newest
                    ]
                    if sum(checkpoint.is_intact(self._verifier) for checkpoint in held) >= max(
                        1, min(copies, len(bricks))
                    ):
                        return []
                is_finished = finished.is_set if throttled else None
                self._newest, failures = write_checkpoint(
                    self._data_dir.store, identity, bricks, copies, is_finished, self._verifier
                )
                self._oldest = _oldest_index(find_checkpoints(bricks, identity))
                return failures
            finally:
                self._writing.release()

        try:
            with trio.fail_after(timeout_s):
                failures = await trio.to_thread.run_sync(write, abandon_on_cancel=True)
        except trio.TooSlowError:
            raise StoreFailed(f"the checkpoint was not written within {timeout_s:.0f} s; check the disks") from None
        finally:
            finished.set()
        self._is_complete, self._layout = not failures, layout
        await self._consensus.release_log()
        if failures:
            raise StoreFailed(f"the checkpoint has fewer than {copies} copies: {'; '.join(failures)}")
