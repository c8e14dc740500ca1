"""The schedule of the checkpoints in a volume's bucket, which the leader takes.

Every retained checkpoint must stay usable. Garbage collection therefore keeps the segments that died after the oldest
one, and a log in PostgreSQL is kept back to it.

Each group has its own checkpoints. The root group's schedule drives those of the others, and reports the oldest. A
checkpoint that lacks a released partition becomes valid only after one of the target group that has it (ADR 69).
"""

import logging
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, TypeVar

import attrs
import trio

from dwd.codec.checkpoint import CheckpointSeal
from dwd.daemon.config import ServeOptions
from dwd.model.errors import DwError, NotLeader, StoreFailed
from dwd.model.ids import LogIndex
from dwd.model.units import MIB, NS_PER_S
from dwd.partitions.group_data import GroupData
from dwd.partitions.groups import Groups
from dwd.statemachine.cluster.documents import find_document
from dwd.statemachine.schema.keys import GROUP_PLACEMENTS
from dwd.storage.bricks.buckets import Buckets
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metastore.bucket_checkpoints import BucketCheckpoints
from dwd.storage.metastore.increments import (
    PartVerifier,
)
from dwd.storage.metastore.sqlite_snapshot import copy_bytes
from dwd.storage.segments.segments import Segments
from dwd.system.host.data_dir import DataDirectory
from dwd.system.runtime.background import run_periodic
from dwd.system.runtime.concurrency import for_each
from dwd.wire import metrics_node
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.metric import Reading

_LOG_BYTES_MIN: Final = 32 * MIB  # a checkpoint is due when the log has grown by this and by the state store's size
_STOP_BYTES_MAX: Final = 32 * MIB  # a larger state store is not uploaded at a stop
_STOP_S_MAX: Final = 10.0
_UPLOAD_S_MIN: Final = 120.0  # timeout, in addition to the transfer time
_BYTES_PER_S_MIN: Final = 1 * MIB
_GROUPS_AT_ONCE: Final = 4
_POLL_S: Final = 1.0
_ARRIVAL_S: Final = 15.0  # for the coordinator of a move to ask for a checkpoint; the group then takes one itself
_RETRY_S: Final = 10.0
_LATE_INTERVALS: Final = 3

_T = TypeVar("_T")
_log = logging.getLogger("dwd.daemon")


class BucketCheckpointer:
    """The writer of the bucket's checkpoints. It does nothing while the volume has no bucket."""

    def __init__(  # noqa: PLR0913, PLR0917 - one parameter per service
        self,
        data_dir: DataDirectory,
        locations: BrickLocations,
        options: ServeOptions,
        consensus: Consensus,
        metadata: Metadata,
        segments: Segments,
        buckets: Buckets,
        groups: Groups,
        logged_bytes: Callable[[], int],
    ) -> None:
        """`logged_bytes` returns the total that has been written to a log in PostgreSQL since startup."""
        self._data_dir = data_dir
        self._locations = locations
        self._options = options
        self._consensus = consensus
        self._metadata = metadata
        self._segments = segments
        self._buckets = buckets
        self._groups = groups
        self._logged_bytes = logged_bytes
        self._logged_before = 0
        self._retained: list[CheckpointSeal] | None = None  # newest first; None until this leader has listed them
        self._verified_at = 0.0  # Unix time at which the newest checkpoint was known to be current
        self._groups_as_of: dict[int, int] = {}  # the same for the other groups, on the root group's leader
        self._covered_at = 0.0  # trio time at which the newest checkpoint last had every partition that has arrived
        self._verifier = PartVerifier()
        self._lock = trio.Lock()
        self._working = threading.Lock()  # a thread that was abandoned still holds it

    def needed_from(self) -> LogIndex | None:
        """Return the index of the oldest state that a checkpoint may hold, or None if checkpoints are not kept."""
        if not self._is_wanted():
            return None
        return self._retained[-1].applied if self._retained else LogIndex(0)

    async def run(self) -> None:
        """Take the checkpoints that cannot wait for the schedule, until canceled. Runs on the leader."""
        self._retained, self._groups_as_of = None, {}  # another leader may have replaced them
        await run_periodic(
            "bucket-checkpoint", _POLL_S, self._maintain, at_once=True, retry_on=DwError, retry_s=_RETRY_S
        )

    async def _maintain(self) -> None:
        record = self._buckets.present
        if record is None:
            self._retained = None
        elif record.id not in self._segments.bricks:
            return  # reported as a missing brick
        elif not self._is_wanted():
            if self._retained != []:  # the data is leaving the bucket, so they would name objects that are gone
                await self._in_thread(self._checkpoints().clear, _UPLOAD_S_MIN)
                await self._clear_groups_ended_by(self._consensus.applied)
                self._retained = []
        elif self._retained is None:
            self._retained = await self._in_thread(self._checkpoints().find, _UPLOAD_S_MIN)
        elif not self._lock.locked() and (not self._retained or self._is_log_long() or self._is_awaited()):
            await self.take()
            self._covered_at = trio.current_time()
        else:
            for group in self._groups.running().keys() - self._groups_as_of.keys():
                if seals := await self._in_thread(self._checkpoints(group).find, _UPLOAD_S_MIN):
                    self._groups_as_of[group] = seals[0].taken // NS_PER_S

    async def take(self, *, throttled: bool = True) -> None:
        """Upload a checkpoint if this node is the leader and the newest one is outdated. Raises DwError."""
        if self._is_wanted() and self._consensus.leads:
            async with self._lock:
                await self._flush_and_upload(throttled=throttled)

    async def include(self, index: int) -> None:
        """Wait until a checkpoint includes a log index. Concurrent calls share an upload. Raises DwError."""
        if not self._is_wanted():
            return
        await self._metadata.refresh()
        async with self._lock:
            if not self._consensus.leads:
                raise NotLeader("the leader changed before it had uploaded a checkpoint; try again")
            if not self._retained or self._retained[0].applied < index:
                await self._flush_and_upload(throttled=False)

    async def _flush_and_upload(self, *, throttled: bool) -> None:
        await self._consensus.flush()
        size = await trio.to_thread.run_sync(copy_bytes, self._data_dir.store)
        await self._upload(_UPLOAD_S_MIN + size / _BYTES_PER_S_MIN, throttled=throttled)

    async def take_in_groups(self) -> None:
        """On the root group's leader, have every other group do take(). Raises the first DwError, after trying all."""
        failures = list[DwError]()
        if not (self._is_wanted() and self._consensus.leads):
            return

        async def take(group: int) -> None:
            began = int(time.time())
            try:
                await GroupData(self._metadata, self._groups).checkpoint(group)
            except DwError as failure:
                failures.append(StoreFailed(f"group {group} has not uploaded a checkpoint: {failure}"))
            else:
                self._groups_as_of[group] = began

        await for_each(self._groups.running(), _GROUPS_AT_ONCE, take)
        if failures:
            raise failures[0]
        await self._clear_groups_ended_by(self.needed_from() or 0)

    async def _clear_groups_ended_by(self, index: int) -> None:
        """Delete the checkpoints of the groups that a state of the root group at `index` knows to have ended."""
        placements = self._groups.placements()
        if ended := {group for group, placement in placements.items() if not placement.replicas}:
            for group in ended & await self._in_thread(self._checkpoints().groups, _UPLOAD_S_MIN):
                document = find_document(self._metadata.state, GROUP_PLACEMENTS, str(group))
                if document is not None and document.changed <= index:
                    await self._in_thread(self._checkpoints(group).clear, _UPLOAD_S_MIN)

    async def at_stop(self) -> None:
        """Upload a final checkpoint if that is quick. A failure is logged, because the stop itself is clean."""
        try:
            if not (self._is_wanted() and self._consensus.leads):
                return
            if copy_bytes(self._data_dir.store) > _STOP_BYTES_MAX:
                _log.info("no checkpoint is uploaded at this stop: the state store is too large")
                return
            await self._upload(_STOP_S_MAX, throttled=False)
        except DwError as failure:
            _log.warning("could not upload a metadata checkpoint at this stop: %s", failure)

    def readings(self) -> Iterator[Reading]:
        """Yield the time of the newest checkpoint, on the leader."""
        as_of = self._as_of()
        yield Reading(metrics_node.BUCKET_CHECKPOINT, {} if as_of is None else {(): as_of})

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield the dashboard's row, on the leader."""
        if (as_of := self._as_of()) is not None:
            is_ok = time.time() - as_of < _LATE_INTERVALS * self._options.checkpoint_s + _UPLOAD_S_MIN
            detail = "`dwd recover` can rebuild the volume as of this time"
            yield ProtectionRow(subject="checkpoint in the bucket", ok=is_ok, last_success=as_of, detail=detail)

    def _as_of(self) -> int | None:
        if not (self._retained and self._consensus.leads):
            return None
        groups = self._groups_as_of.keys() & self._groups.running().keys()
        own = max(self._retained[0].taken // NS_PER_S, int(self._verified_at))
        return min([own, *(self._groups_as_of[group] for group in groups)])

    def _is_wanted(self) -> bool:
        record = self._buckets.present
        return record is not None and (record.admin_state.takes_new or self._locations.identity.database)

    def _is_log_long(self) -> bool:
        size = self._retained[0].chain[0].length if self._retained else 0
        return self._logged_bytes() - self._logged_before > max(_LOG_BYTES_MIN, size)

    def _is_awaited(self) -> bool:
        """Return whether other groups' checkpoints may have been waiting for one of this group for some time."""
        table, newest = self._metadata.state.partitions, self._retained[0].applied if self._retained else 0
        if table.is_root or not any(record.arrival and record.changed > newest for record in table.by_id.values()):
            self._covered_at = trio.current_time()
        return trio.current_time() - self._covered_at > _ARRIVAL_S

    def _wait_for_targets(self, own: BucketCheckpoints, abandoned: threading.Event) -> None:
        """Block until the bucket has every partition that this group has released since its newest checkpoint."""
        handovers = self._metadata.state.partitions.handovers.copy()  # atomic, and no older than the draft
        if not (handovers and (seals := own.find())):
            return
        deadline = time.monotonic() + _UPLOAD_S_MIN / 2
        for group, handover in handovers.items():
            target = attrs.evolve(own, group=group)
            while handover.changed > seals[0].applied and all(
                seal.applied < handover.activated for seal in target.find()
            ):
                if abandoned.wait(_POLL_S) or time.monotonic() > deadline:
                    raise StoreFailed(f"group {group} must first upload the partitions that it has received")

    def _checkpoints(self, group: int | None = None) -> BucketCheckpoints:
        buckets = self._buckets
        if (record := buckets.present) is None:
            raise StoreFailed("the bucket has just been removed")
        if record.id not in self._segments.bricks:  # it may even belong to a recovered volume now
            raise StoreFailed(f"no checkpoint was uploaded: {buckets.url(record.id)} is offline")
        identity = self._locations.identity
        return BucketCheckpoints(buckets.url(record.id), identity.volume, group or identity.group)

    async def _upload(self, timeout_s: float, *, throttled: bool) -> None:
        logged, finished = self._logged_bytes(), threading.Event()
        durable, indexes = self._consensus.statistics().durable, [seal.applied for seal in self._retained or ()]
        # A second checkpoint of an idle volume releases the garbage that the older one holds.
        keys = {seal.identity.key and seal.identity.key.key_id for seal in self._retained or ()}
        has_key = keys == {(key := self._locations.identity.key) and key.key_id}
        if has_key and indexes[-1 if self._metadata.state.has_garbage else 0] == durable:
            self._verified_at, self._logged_before = time.time(), logged
            return
        if (record := self._buckets.present) is not None:
            await self._segments.brick_set.inspect(record.id)
        checkpoints, store, identity = self._checkpoints(), self._data_dir.store, self._locations.identity
        wait = partial(self._wait_for_targets, checkpoints, finished)
        try:
            self._retained = await self._in_thread(
                lambda: checkpoints.upload(
                    store, identity, finished.is_set if throttled else None, wait, self._verifier
                ),
                timeout_s,
            )
        finally:
            finished.set()
        self._logged_before = logged

    async def _in_thread(self, work: Callable[[], _T], timeout_s: float) -> _T:
        def perform() -> _T:
            if not self._working.acquire(timeout=timeout_s):
                raise StoreFailed("an earlier checkpoint is still being uploaded; check the object store")
            try:
                return work()
            finally:
                self._working.release()

        with trio.move_on_after(timeout_s):
            return await trio.to_thread.run_sync(perform, abandon_on_cancel=True)
        raise StoreFailed(f"the checkpoint was not uploaded within {timeout_s:.0f} s; check the object store")
