"""The schedule of a node's metadata checkpoints, and retention of the log that continues from the newest one.

A node without peers keeps its log back to its newest checkpoint, so the loss of the state store loses nothing. It takes
an early checkpoint when that log grows long, and gives the log up if it grows longer still or its disk fills.
"""

import logging
import shutil
import threading
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio

from dwd.daemon.feature import FeatureContext
from dwd.host.brick_claims import claim_brick
from dwd.metastore.checkpoints import find_checkpoints, write_checkpoint
from dwd.metastore.sqlite_snapshot import copy_bytes
from dwd.model.errors import DwError, StoreFailed
from dwd.model.ids import LogIndex
from dwd.model.units import MIB, NS_PER_S
from dwd.runtime.aligned_ticks import next_beat

_LOG_BYTES_MIN: Final = 64 * MIB  # a checkpoint is due when the log exceeds this and the state store's size
_LOG_FACTOR_MAX: Final = 3  # the log is not retained beyond this multiple of that limit
_FREE_BYTES_MIN: Final = 256 * MIB  # nor with less free space than this
_STOP_BYTES_MAX: Final = 32 * MIB  # a larger state store is not copied at a stop
_STOP_BYTES_MAX_WITH_PEERS: Final = 8 * MIB
_STOP_S_MAX: Final = 5.0
_WRITE_S_MIN: Final = 60.0  # timeout, in addition to the copy time
_BYTES_PER_S_MIN: Final = 2 * MIB
_POLL_S: Final = 5.0
_RETRY_S: Final = 60.0

_log = logging.getLogger("dwd.daemon")


class Checkpointer:
    """The writer of one node's checkpoints."""

    def __init__(self, context: FeatureContext) -> None:
        """Find the newest checkpoint. Blocks."""
        self._context = context
        identity = context.places.identity
        found = find_checkpoints([context.places.path(place.id) for place in identity.bricks], identity)
        self._newest = found[0].seal if found else None
        self._layout: object = None  # as of the newest checkpoint of this run, or of the start
        self._is_complete = False  # this run has written every copy of the newest checkpoint
        self._retains = True
        self._one_at_a_time = trio.Lock()
        self._writing = threading.Lock()  # a thread that was abandoned on a hung disk still holds it
        self._is_log_long()

    @property
    def last_success(self) -> int | None:
        """The Unix time of the newest checkpoint."""
        return None if self._newest is None else self._newest.taken // NS_PER_S

    def log_needed_from(self, durable: LogIndex) -> LogIndex:
        """Return the index from which the log must be kept, given that the state store needs it from `durable`."""
        if not (self._retains and self._context.consensus.alone and self._context.places.identity.bricks):
            return durable
        return LogIndex(0) if self._newest is None else min(durable, self._newest.applied)

    async def take(self) -> None:
        """Write a checkpoint, unless the newest one is current and intact. Raises DwError."""
        async with self._one_at_a_time:
            await self._context.consensus.flush()
            size = await trio.to_thread.run_sync(copy_bytes, self._context.folder.store)
            await self._write(_WRITE_S_MIN + size * (self._copies() + 1) / _BYTES_PER_S_MIN, throttled=True)

    async def at_stop(self) -> None:
        """Write a final checkpoint if that is quick. A failure is logged, because the stop itself is clean."""
        limit = _STOP_BYTES_MAX if self._context.consensus.alone else _STOP_BYTES_MAX_WITH_PEERS
        try:
            if not self._context.metadata.state.exists:
                return
            if copy_bytes(self._context.folder.store) > limit:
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
            while True:
                for path in set(self._bricks()) - claimed:
                    with suppress(OSError):  # the brick has just gone, or another process has marked it
                        claim = partial(claim_brick, path, self._context.places.identity.volume)
                        claims.enter_context(await trio.to_thread.run_sync(claim, abandon_on_cancel=True))
                        claimed.add(path)
                await next_beat(_POLL_S)
                is_due = self._is_log_long() or self._layout != self._current_layout()
                if is_due and trio.current_time() >= retry_at and not self._one_at_a_time.locked():
                    try:
                        async with trio.open_nursery() as nursery:
                            nursery.start_soon(self._bound_log)
                            await self.take()
                            nursery.cancel_scope.cancel()
                    except* DwError as failures:
                        _log.warning("could not write a metadata checkpoint: %s", failures.exceptions[0])
                        retry_at = trio.current_time() + _RETRY_S

    async def _bound_log(self) -> None:
        while True:
            await next_beat(_POLL_S)
            self._is_log_long()

    def _is_log_long(self) -> bool:
        """Return whether the retained log calls for a checkpoint, and decide whether to go on retaining it."""
        folder = self._context.folder
        try:
            limit = max(_LOG_BYTES_MIN, folder.store.stat().st_size)
            length, free = folder.wal_bytes(), shutil.disk_usage(folder.path).free
        except (OSError, StoreFailed):
            return False  # the next scheduled checkpoint reports it
        self._retains = length <= _LOG_FACTOR_MAX * limit and free >= _FREE_BYTES_MIN
        return self._context.consensus.alone and length > limit and bool(self._context.places.identity.bricks)

    def _current_layout(self) -> object:
        """Return what a recovery from the bricks must not miss: the bricks, version, members, addresses and moves."""
        nodes = [(node.id, node.address) for node in self._context.metadata.state.nodes() if node.is_present]
        table = self._context.metadata.state.partitions
        # Without peers, the only other copy of a partition that has just moved is in a checkpoint of its former group.
        moves = self._context.consensus.alone and {
            one.id: one.group for one in table.by_id.values() if one.generation and (one.group or one.is_visible)
        }
        return (
            self._context.places.identity,
            nodes,
            self._context.buckets.present,
            moves,
        )

    def _bricks(self) -> list[Path]:
        places, online = self._context.places, self._context.segments.bricks
        return [places.path(place.id) for place in places.identity.bricks if place.id in online]

    def _copies(self) -> int:
        """Return one more than the number of brick failures that the strongest protection mode tolerates."""
        policies = [one.protection.m for _, one in self._context.metadata.state.policies() if one.protection]
        return 1 + max([self._context.places.identity.protection.m, *policies])

    async def _write(self, within_s: float, *, throttled: bool) -> None:
        context, layout, over = self._context, self._current_layout(), threading.Event()
        identity, bricks, copies, newest = context.places.identity, self._bricks(), self._copies(), self._newest
        if not identity.bricks:
            self._retains, self._layout = False, layout
            return
        is_current = newest is not None and newest.applied == context.consensus.statistics().durable
        is_current = is_current and self._is_complete and layout == self._layout

        def write() -> list[str]:
            if not self._writing.acquire(timeout=within_s):
                raise StoreFailed("an earlier checkpoint is still being written; check the bricks' disks")
            try:
                if is_current and newest is not None:
                    held = [one for one in find_checkpoints(bricks, identity) if one.seal == newest]
                    if sum(one.is_intact() for one in held) >= max(1, min(copies, len(bricks))):
                        return []
                is_over = over.is_set if throttled else None
                self._newest, failures = write_checkpoint(context.folder.store, identity, bricks, copies, is_over)
                return failures
            finally:
                self._writing.release()

        try:
            with trio.fail_after(within_s):
                failures = await trio.to_thread.run_sync(write, abandon_on_cancel=True)
        except trio.TooSlowError:
            raise StoreFailed(f"the checkpoint was not written within {within_s:.0f} s; check the disks") from None
        finally:
            over.set()
        self._is_complete, self._layout = not failures, layout
        await context.consensus.release_log()
        if failures:
            raise StoreFailed(f"the checkpoint has fewer than {copies} copies: {'; '.join(failures)}")
