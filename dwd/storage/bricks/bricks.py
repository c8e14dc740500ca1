"""This node's brick set: which bricks are open, what each may be used for, and why.

A brick is in `online()` only while its directory exists and holds the superblock it was opened with; open descriptors
alone are not enough. Every brick is probed periodically (see `ProbeIntervals`) and immediately after
an error. A missing brick is accepted again only with the same UUID. Any disk call can hang, so all of them run in
threads.
"""

from collections.abc import Callable, Collection, Mapping
from functools import partial
from types import MappingProxyType
from typing import Final, TypeVar

import attrs
import trio

from dwd.model.buckets import BUCKET_PROBE_S, is_bucket
from dwd.model.cluster import FIRST_NODE
from dwd.model.errors import BrickFault, DwError, NoSpace, Refusal, ShardMissing, is_exhaustion, is_unresponsive
from dwd.model.ids import BrickId, NodeId
from dwd.model.protection import Protection
from dwd.model.topology import BrickAdminState, Domain, Level, level_to_spread_over, parse_domain
from dwd.model.units import GIB
from dwd.placement.capacity import reserve_bytes
from dwd.placement.health import BrickHealth, BrickHealthState, Health, against, peer_medians
from dwd.placement.rendezvous import Candidate
from dwd.ports import Brick, BrickSpace
from dwd.statemachine.schema.records import BrickRecord
from dwd.storage.bricks.conditions import BrickCondition, Condition
from dwd.storage.bricks.in_service import InServiceBricks
from dwd.storage.bricks.locality import NodeLocality
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.pausable_timeout import allowing
from dwd.system.runtime.waiting import Wakeup

_T = TypeVar("_T")

_PERIOD_S: Final = 1.0
_PERIOD_S_MIN: Final = 0.05  # minimum time between probe rounds, however many errors occur
_PROBE_TIMEOUT_S: Final = 5.0  # probe timeout; a slower brick is treated as offline
_BUCKET_PROBE_TIMEOUT_S: Final = 15.0  # longer than the timeout of its client, whose error names the cause
_PERIODIC_PROBES_MAX: Final = 4  # at once, of many remote bricks
_MEASURE_S_MAX: Final = 0.5  # after this timeout a brick keeps its previous measurement
_MANY_BRICKS: Final = 16  # with more on other nodes, those are probed and measured less often
_MANY_FACTOR: Final = 3
_SUSPECTED_PROBE_S: Final = 4.0  # for one of many: often enough to clear it before it is ejected
_OFFLINE_PROBE_S_MAX: Final = 8.0  # the interval for one of many offline bricks doubles up to this
_PROMPT_S: Final = 60.0  # except for this long after a write, whose protection may depend on them
_AMPLE_BYTES: Final = 16 * GIB  # no disk that takes a small share of the writes fills this much in _REMEASURE_S
_REMEASURE_S: Final = 25.0
_AMPLE_INODES: Final = 65_536  # likewise
_WITHHELD_INODES: Final = 256  # for new files of the log, the store and the audit log
# A brick has at most one thread that probes it and one that measures it. With a shared limit, bricks that hang would
# make the others time out.
_UNBOUNDED: Final = trio.CapacityLimiter(float("inf"))


@attrs.define(eq=False)
class _BrickEntry:
    """The tracked state of one brick."""

    record: BrickRecord
    reopen: Callable[[], Brick]
    state: BrickCondition
    brick: Brick | None = None  # set while the brick is open
    health: BrickHealth = attrs.Factory(lambda: BrickHealth(trio.current_time()))
    verdict: Health | None = None
    space: BrickSpace | None = None
    appearances: int = 0  # value of the set-wide counter when this brick last came online
    absence: float = 0.0  # seconds it had been offline before that
    faults: int = 0  # failed or abandoned operations, whose effect is unknown
    late_writes: set[object] = attrs.Factory(set)
    probe_done: trio.Event | None = None  # probe in progress; set when it ends
    probed_at: float = float("-inf")  # start time of the last completed probe
    failed_at: float = float("-inf")
    measured_at: float = float("-inf")
    is_queued: bool = False  # for a periodic probe
    hangs: bool = False  # a probe thread has not returned
    is_measured: bool = False  # a thread is measuring its free space


_IDLE_AFTER_S: Final = 10.0  # idle after this long without brick I/O or changes to the set
_IDLE_FACTOR: Final = 4  # factor by which the interval grows when idle
_SLACK_S: Final = 0.5  # tolerance, because probes run on one-second ticks


class ProbeIntervals:
    """The probe schedule of one brick set. Times are in seconds.

    Probes account for half of the work of an idle cluster. Using a brick also reveals whether it has failed, so probes
    matter least, and are made less often, while no brick is in use.
    """

    def __init__(self) -> None:
        self._had_activity = True
        self._active_at = 0.0
        self._is_idle = False

    def record_activity(self) -> None:
        """Record activity: a brick was used, came online or went offline."""
        self._had_activity = True

    def begin_round(self, now: float) -> None:
        """Start a probe round. Call this before `is_due`."""
        if self._had_activity:
            self._had_activity, self._active_at = False, now
        self._is_idle = now - self._active_at >= _IDLE_AFTER_S

    def is_due(self, elapsed_s: float, *, is_local: bool) -> bool:
        """Return whether a probe is due: every second, or every third for a remote brick; less often if idle."""
        period_s = (1 if is_local else 3) * (_IDLE_FACTOR if self._is_idle else 1)
        return period_s == 1 or elapsed_s >= period_s - _SLACK_S


class Bricks:
    """All bricks known to this node, online or not. A record without a UUID accepts the first brick found."""

    def __init__(self, level: Level = Level.BRICK, local_node: NodeId = FIRST_NODE) -> None:
        """Create an empty set for node `local_node` that spreads shards across failure domains at `level`."""
        self.level = self._wanted_level = level  # `level` is the level currently in effect
        self.in_service = InServiceBricks(level, ())
        self._local_node = local_node
        self._entries: dict[BrickId, _BrickEntry] = {}
        self._watched: dict[BrickId, _BrickEntry] = {}  # those that are probed and measured
        self._presume: Callable[[BrickRecord], Brick] | None = None
        self._remote_count = 0
        self._has_changed = False  # since the last probe round
        self._online: dict[BrickId, Brick] = {}
        self._withheld_bytes: dict[int, int] = {}
        self._view: Mapping[BrickId, Brick] = MappingProxyType(self._online)
        self._turns = trio.Semaphore(_PERIODIC_PROBES_MAX)
        self._probe_wakeup = Wakeup()
        self._prompt_until = float("-inf")
        self._appearances = 0
        self._probe_intervals = ProbeIntervals()
        self._locality: NodeLocality | None = None
        self.bucket: BrickId | None = None  # the bucket brick, online or not
        self.changed = trio.Event()  # replaced whenever the set, a record or a condition changes

    def spread_over(self, level: Level) -> None:
        """Spread shards across failure domains at `level`, or across nodes while only one domain is writable."""
        self._wanted_level = level
        self._notify_changed()

    def attach(self, brick: Brick, record: BrickRecord, reopen: Callable[[], Brick]) -> None:
        """Add an open brick to the set.

        `reopen` is called to find the brick again after it goes offline. It blocks, and raises BrickFault if the brick
        is absent or a Refusal if a different brick is in its place.
        """
        self._entries[record.id] = entry = _BrickEntry(
            record, reopen, BrickCondition(Condition.MISSING, "not probed yet")
        )
        self._mark_online(entry, brick, None)

    def expect(self, record: BrickRecord, reopen: Callable[[], Brick], evidence: str, *, seen: bool = True) -> None:
        """Add a brick that is currently offline and keep probing for it. `seen` means it was probed before."""
        self._entries[record.id] = _BrickEntry(record, reopen, BrickCondition(Condition.MISSING, evidence, seen))
        self._notify_changed()

    def update(self, record: BrickRecord) -> None:
        """Apply a changed brick record."""
        entry = self._entries[record.id]
        # or it is ejected again
        if (entry.record.admin_state, record.admin_state) == (
            BrickAdminState.EJECTED,
            BrickAdminState.ACTIVE,
        ):
            entry.health, entry.verdict = BrickHealth(trio.current_time()), None
        entry.record = record
        self._update_online(entry)
        self._notify_changed()

    def detach(self, brick_id: BrickId) -> None:
        """Remove a brick from the set and close its files in a thread, because the disk may hang."""
        entry = self._entries.pop(brick_id)
        self._online.pop(brick_id, None)
        if entry.brick is not None:
            trio.lowlevel.start_thread_soon(entry.brick.close, lambda _: None)
        self._notify_changed()

    def close(self) -> None:
        """Close the files of all online bricks."""
        for brick in self._online.values():
            brick.close()

    # -- Brick selection -----------------------------------------------------------------------------------------------

    def find(self, brick_id: BrickId) -> Brick | None:
        """Return the brick if it is readable, even if it is suspected, or None."""
        return self._online.get(brick_id)

    def online(self) -> Mapping[BrickId, Brick]:
        """Return a live view of all readable bricks; the same mapping object on every call."""
        return self._view

    def records(self) -> Mapping[BrickId, BrickRecord]:
        """Return the records of all known bricks, online or not."""
        return {brick_id: entry.record for brick_id, entry in self._entries.items()}

    def node_of(self, brick_id: BrickId) -> NodeId:
        """Return the node of a known brick."""
        return self._entries[brick_id].record.node

    def is_suspect(self, brick_id: BrickId) -> bool:
        """Return whether a readable brick should be read only as a last resort."""
        entry = self._entries.get(brick_id)
        return (
            entry is None
            or entry.state.condition is not Condition.ONLINE
            or entry.record.admin_state is BrickAdminState.EJECTED
        )

    def writable(self, *, within_reserve: bool = False, freed: Collection[BrickId] = ()) -> list[Candidate]:
        """Return the disks that accept new shards. Reserved space counts on `freed` ones, or `within_reserve`."""
        return [
            Candidate(brick_id, entry.record.weight, self.domain(brick_id))
            for brick_id, entry in self._entries.items()
            if _takes_new(entry)
            and _has_space(self._usable_space(entry), within_reserve=within_reserve or brick_id in freed)
        ]

    def full(self) -> list[BrickId]:
        """Return the bricks that would accept new shards but have only reserved space left."""
        accepting = (brick_id for brick_id, entry in self._entries.items() if _takes_new(entry))
        return [
            brick_id
            for brick_id in accepting
            if not _has_space(self._usable_space(self._entries[brick_id]), within_reserve=False)
        ]

    def margin_due(self, wanted: Protection, avoided: Collection[BrickId] = ()) -> int:
        """Return the redundancy a new segment must have. Missing bricks lower it; lack of space never does."""
        accepting = {
            brick_id for brick_id, entry in self._entries.items() if _takes_new(entry) and brick_id not in avoided
        }
        return max(0, min(wanted.m, len(accepting.union(self.full())) - 1))

    def domain(self, brick_id: BrickId) -> str:
        """Return the failure domain of a known brick."""
        return parse_domain(self._entries[brick_id].record.domain).at(self.level, brick_id)

    def set_location(self, node: NodeId, location: Domain) -> None:
        """Set the node and location from which brick distances are measured."""
        self._locality = NodeLocality(node, location)

    def distance(self, brick_id: BrickId) -> int:
        """Return the distance to a brick as defined by `Domain.distance`; 0 for a local brick."""
        entry = self._entries.get(brick_id)
        return 0 if entry is None or self._locality is None else self._locality.distance(entry.record)

    def condition(self, brick_id: BrickId) -> BrickCondition:
        """Return the current condition of a brick."""
        entry = self._entries.get(brick_id)
        return BrickCondition(Condition.MISSING, "this node has no record of it") if entry is None else entry.state

    def latency(self, brick_id: BrickId) -> float | None:
        """Return a brick's recent latency in seconds; None if it is offline or has too few samples."""
        entry = self._entries.get(brick_id)
        return None if entry is None or entry.brick is None else entry.health.latency

    def verdict(self, brick_id: BrickId) -> Health | None:
        """Return a brick's health verdict from errors and latency; None if not assessed since it came online."""
        return self._entries[brick_id].verdict

    def appearances(self, brick_id: BrickId) -> int:
        """Return a counter that rises when the brick is added, returns or is replaced, and needs rechecking."""
        return self._entries[brick_id].appearances

    def renew(self, brick_id: BrickId) -> None:
        """Treat a brick that has just gained shards as if it had come back online."""
        self._appearances += 1
        self._entries[brick_id].appearances = self._appearances
        self._notify_changed()

    def faults(self, brick_id: BrickId) -> int:
        """Return the number of failed or abandoned operations on a brick, whose effects are unknown."""
        return self._entries[brick_id].faults

    def absence(self, brick_id: BrickId) -> float:
        """Return how many seconds a brick was offline before it last returned; 0 if it never was."""
        return self._entries[brick_id].absence

    # -- Free space ----------------------------------------------------------------------------------------------------

    def withhold(self, device: int, size: int) -> None:
        """Withhold `size` bytes and some inodes of a device from shard storage, in addition to its reserve."""
        self._withheld_bytes[device] = size

    def spaces(self) -> Mapping[BrickId, BrickSpace]:
        """Return the last measured space of every online brick."""
        left = {
            brick_id: self._usable_space(entry)
            for brick_id, entry in self._entries.items()
            if entry.space is not None and entry.brick is not None
        }
        return {brick_id: space for brick_id, space in left.items() if space is not None}

    def _usable_space(self, entry: _BrickEntry) -> BrickSpace | None:
        space = entry.space
        if space is None or space.device not in self._withheld_bytes:
            return space
        free = max(0, space.free - self._withheld_bytes[space.device])
        inodes = None if space.inodes is None else max(0, space.inodes - _WITHHELD_INODES)
        return attrs.evolve(space, free=min(free, reserve_bytes(space.total)) if inodes == 0 else free, inodes=inodes)

    async def measure(self) -> bool:
        """Measure the space of every device. Return False if one was too slow, and keeps its previous values."""
        began, is_late = trio.current_time(), any(entry.is_measured for entry in self._watched.values())
        devices: set[int] = set()
        async with trio.open_nursery() as nursery:
            for entry in self._watched.values():
                if entry.brick is None or entry.is_measured or (entry.space and entry.space.device in devices):
                    continue
                is_ample = entry.space is not None and _is_ample(entry.space) and self._is_one_of_many(entry)
                if not is_ample or trio.current_time() - entry.measured_at >= _REMEASURE_S:
                    entry.measured_at = trio.current_time()
                    nursery.start_soon(self._measure, entry, entry.brick)
                if entry.space is not None:
                    devices.add(entry.space.device)
        return not is_late and trio.current_time() - began < _MEASURE_S_MAX

    async def _measure(self, entry: _BrickEntry, brick: Brick) -> None:
        def perform() -> BrickSpace | None:
            entry.is_measured = True
            try:
                return _measure_space(brick)
            finally:
                entry.is_measured = False

        with trio.move_on_after(_MEASURE_S_MAX):
            space = await trio.to_thread.run_sync(perform, limiter=_UNBOUNDED, abandon_on_cancel=True)
            # A busy node keeps its value, as after a timeout. Without one, it would be asked at every measurement.
            if entry.brick is brick and (space is not None or not self._is_one_of_many(entry)):
                entry.space = space
            for other in self._entries.values():
                if space is not None and other.space is not None and other.space.device == space.device:
                    other.space = attrs.evolve(space, st_dev=other.space.st_dev)

    # -- Operation outcomes --------------------------------------------------------------------------------------------

    def report(self, brick_id: BrickId, seconds: float | None, failure: DwError | None) -> None:
        """Record the outcome of a brick operation. Pass `seconds` only if it is comparable across bricks."""
        entry = self._entries.get(brick_id)
        if entry is None:
            return
        self._probe_intervals.record_activity()
        evidence = against(failure)
        if evidence is not None or seconds is not None:
            entry.health.observe(trio.current_time(), seconds or 0.0, evidence)
        if isinstance(failure, NoSpace):
            self._mark_full(entry)
        elif is_exhaustion(failure):
            self._probe_wakeup.set()  # a failed probe closes the brick's cached descriptors
        elif isinstance(failure, BrickFault) and not isinstance(failure, ShardMissing):  # normal on a new brick
            entry.faults += 1
            entry.failed_at = trio.current_time()
            self._probe_wakeup.set()

    def _mark_full(self, full: _BrickEntry) -> None:
        """Mark the brick's device as full until it is measured again."""
        for entry in self._entries.values():
            if entry.space is not None and full.space is not None and entry.space.device == full.space.device:
                entry.space = attrs.evolve(entry.space, free=0)

    def write_is_late(self, brick_id: BrickId, write: object) -> None:
        """Record an abandoned write that is still running. The brick takes no shards until `write_ended`."""
        entry = self._entries.get(brick_id)
        if entry is not None:
            entry.late_writes.add(write)
            entry.faults += 1
            self._notify_changed()

    def write_ended(self, brick_id: BrickId, write: object) -> None:
        """Record that a late write has finished. The brick may have been replaced in the meantime."""
        entry = self._entries.get(brick_id)
        if entry is not None and write in entry.late_writes:
            entry.late_writes.remove(write)
            self._notify_changed()

    def is_late(self, brick_id: BrickId) -> bool:
        """Return whether an abandoned write may still modify the brick."""
        entry = self._entries.get(brick_id)
        return entry is not None and bool(entry.late_writes)

    # -- Probing -------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Probe all bricks periodically until cancelled."""
        async with trio.open_nursery() as nursery:
            await run_loop("brick-probe", partial(self._probe_round, nursery))

    def presume_remote(self, presume: Callable[[BrickRecord], Brick] | None) -> None:
        """Stop watching the disks of other nodes and take them to be online, or with None, watch them again."""
        self._presume = presume
        self._notify_changed()

    @property
    def is_presuming(self) -> bool:
        """Whether the condition and the space of other nodes' disks are unknown."""
        return self._presume is not None

    def watched(self) -> Collection[BrickId]:
        """Return the bricks that are probed and measured."""
        return self._watched.keys()

    def _presume_online(self) -> None:
        if self._presume is None or not self._has_changed:
            return
        for brick_id, entry in self._entries.items():
            if brick_id not in self._watched:
                entry.space = None
                if entry.state.condition is not Condition.ONLINE:
                    self._mark_online(entry, self._presume(entry.record), None)
        self._has_changed = False

    async def _probe_round(self, nursery: trio.Nursery) -> None:
        after_error = self._probe_wakeup.clear()
        self._probe_intervals.begin_round(trio.current_time())
        self._presume_online()
        for entry in list(self._watched.values()):
            if entry.probe_done is None and not entry.is_queued and self._is_due(entry, after_error=after_error):
                nursery.start_soon(self._probe_in_turn if self._is_one_of_many(entry) else self._run_probe, entry)
        self._assess_health()
        if after_error:
            await trio.sleep(_PERIOD_S_MIN)
        if await self._probe_wakeup.wait_for_tick(_PERIOD_S):
            self._probe_wakeup.set()  # for the next round

    def _is_due(self, entry: _BrickEntry, *, after_error: bool) -> bool:
        elapsed_s, is_online = trio.current_time() - entry.probed_at, entry.state.condition is Condition.ONLINE
        if is_bucket(entry.record.id):
            return elapsed_s >= (BUCKET_PROBE_S if is_online and not after_error else _SLACK_S)
        if entry.brick is None and self._is_one_of_many(entry) and trio.current_time() >= self._prompt_until:
            return elapsed_s >= min(entry.probed_at - entry.state.since, _OFFLINE_PROBE_S_MAX)
        if entry.brick is not None and self._is_one_of_many(entry):
            return (
                entry.failed_at >= entry.probed_at
                or (not is_online and elapsed_s >= _SUSPECTED_PROBE_S - _SLACK_S)
                or self._probe_intervals.is_due(elapsed_s / _MANY_FACTOR, is_local=False)
            )
        return (
            after_error
            or not is_online
            or self._probe_intervals.is_due(elapsed_s, is_local=entry.record.node == self._local_node)
        )

    def probe_promptly(self) -> bool:
        """Probe the offline bricks every second for a while. Return whether they were being probed less often."""
        now = trio.current_time()
        had_backed_off = self._remote_count > _MANY_BRICKS and now >= self._prompt_until
        self._prompt_until = now + _PROMPT_S
        return had_backed_off

    def _is_one_of_many(self, entry: _BrickEntry) -> bool:
        return self._remote_count > _MANY_BRICKS and entry.record.node != self._local_node

    async def inspect(self, brick_id: BrickId) -> bool:
        """Probe a brick now and return whether it is online."""
        entry = self._entries.get(brick_id)
        requested_at = trio.current_time()
        while entry is not None and entry.probed_at < requested_at:
            if entry.probe_done is not None:
                await entry.probe_done.wait()
            elif entry.hangs:
                break
            else:
                await self._run_probe(entry)
        return entry is not None and entry.brick is not None

    async def _probe_in_turn(self, entry: _BrickEntry) -> None:
        """Probe a brick when it is its turn. `inspect`, for which a read may be waiting, does not queue."""
        entry.is_queued = True
        try:
            async with self._turns:
                await self._run_probe(entry)
        finally:
            entry.is_queued = False

    async def _run_probe(self, entry: _BrickEntry) -> None:
        """Probe a brick, unless a probe is running. `inspect` waits for that one, and repeats it if too old."""
        if entry.probe_done is not None or entry.hangs:
            return
        began = trio.current_time()
        entry.probe_done = ended = trio.Event()
        try:
            await self._probe_with_timeout(entry)
            entry.probed_at = began  # a cancelled probe does not count
        finally:
            entry.probe_done = None
            ended.set()

    async def _probe_with_timeout(self, entry: _BrickEntry) -> None:
        brick = entry.brick
        timeout_s = _BUCKET_PROBE_TIMEOUT_S if is_bucket(entry.record.id) else _PROBE_TIMEOUT_S
        async with allowing(timeout_s) as timeout:
            try:
                if brick is not None:
                    began = trio.current_time()
                    await self._in_thread(entry, lambda: self._probe(entry, brick))
                    entry.health.observe(trio.current_time(), trio.current_time() - began, None)
                else:
                    self._mark_online(entry, *await self._in_thread(entry, lambda: _reopen(entry)))
            except BrickFault as fault:
                if not is_exhaustion(fault):  # otherwise the probe has shown nothing, and is repeated
                    self._mark_offline(entry, Condition.MISSING, str(fault), unresponsive=is_unresponsive(fault))
            except Refusal as refusal:
                self._mark_offline(entry, Condition.FOREIGN, str(refusal))
        if timeout.scope.cancelled_caught:
            self._mark_offline(
                entry, Condition.FAULTED, f"it has not responded for {timeout_s:.0f} s", unresponsive=True
            )

    async def _in_thread(self, entry: _BrickEntry, function: Callable[[], _T]) -> _T:
        def perform() -> _T:
            entry.hangs = True  # set only here: a call that is cancelled before its thread starts never runs
            try:
                return function()
            finally:
                entry.hangs = False

        return await trio.to_thread.run_sync(perform, limiter=_UNBOUNDED, abandon_on_cancel=True)

    def _probe(self, entry: _BrickEntry, brick: Brick) -> None:
        try:
            brick.probe()
        except DwError:
            brick.close()  # drops only cached descriptors
            raise
        # Remote bricks are left to measure(), because each costs an extra call.
        if entry.space is None or entry.record.node == self._local_node:
            entry.space = _measure_space(brick)

    def _assess_health(self) -> None:
        """Assess the online disks. A bucket is never suspected: it has no peers, and nothing could take its data."""
        disks = ((brick_id, entry) for brick_id, entry in self._watched.items() if not is_bucket(brick_id))
        online = {brick_id: entry for brick_id, entry in disks if entry.brick is not None}
        peers, now = (
            peer_medians({brick_id: entry.health.latency for brick_id, entry in online.items()}),
            trio.current_time(),
        )
        for brick_id, entry in online.items():
            before, entry.verdict = entry.verdict, entry.health.evaluate(now, peers[brick_id])
            verdict = entry.verdict.verdict
            is_healthy = verdict is BrickHealthState.HEALTHY
            self._set_condition(entry, Condition.ONLINE if is_healthy else Condition.SUSPECTED, entry.verdict.evidence)
            if verdict is BrickHealthState.EJECTED and (before is None or before.verdict is not verdict):
                self._notify_changed()  # it remains suspected until the ejection is recorded

    def _mark_online(self, entry: _BrickEntry, brick: Brick, space: BrickSpace | None) -> None:
        if entry.record.uuid not in {b"", brick.uuid}:
            brick.close()
            self._mark_offline(entry, Condition.FOREIGN, f"a different brick is in its place (uuid {brick.uuid.hex()})")
            return
        entry.absence = trio.current_time() - entry.state.since
        entry.brick = brick
        entry.health = BrickHealth(trio.current_time())
        entry.verdict = None
        entry.space = space
        self._appearances += 1
        entry.appearances = self._appearances
        self._set_condition(entry, Condition.ONLINE, "")

    def _mark_offline(
        self, entry: _BrickEntry, condition: Condition, evidence: str, *, unresponsive: bool = False
    ) -> None:
        entry.brick = None
        entry.verdict = None
        self._set_condition(entry, condition, evidence)
        entry.state = attrs.evolve(entry.state, is_unresponsive=unresponsive)

    def _set_condition(self, entry: _BrickEntry, condition: Condition, evidence: str) -> None:
        if entry.state.condition is condition:
            entry.state = attrs.evolve(entry.state, evidence=evidence, is_seen=True)
            return
        # Repair begins after a time offline, which a change in the cause must not restart.
        stays_offline = condition.is_offline and entry.state.condition.is_offline
        since = entry.state.since if stays_offline else trio.current_time()
        entry.state = BrickCondition(condition, evidence, since=since)
        self._update_online(entry)
        self._notify_changed()

    def _update_online(self, entry: _BrickEntry) -> None:
        """Update the brick's entry in `online()`."""
        brick_id = entry.record.id
        if self._entries.get(brick_id) is not entry:
            return  # detached during a probe
        if entry.brick is not None and entry.record.admin_state.readable:
            self._online[brick_id] = entry.brick
        else:
            self._online.pop(brick_id, None)

    def _notify_changed(self) -> None:
        self._watched = {
            brick_id: entry
            for brick_id, entry in self._entries.items()
            if self._presume is None or entry.record.node == self._local_node or is_bucket(brick_id)
        }
        self._remote_count = sum(entry.record.node != self._local_node for entry in self._entries.values())
        self._has_changed = True
        self.bucket = max(filter(is_bucket, self._entries), default=None)
        self.in_service = InServiceBricks(self._wanted_level, self.records().values())
        writable_domains = (entry.record.domain for entry in self._entries.values() if _takes_new(entry))
        self.level = level_to_spread_over(self._wanted_level, writable_domains)
        if self._remote_count <= _MANY_BRICKS:  # or a few late replies would make every node probe all bricks faster
            self._probe_intervals.record_activity()
        self.changed.set()
        self.changed = trio.Event()


def _reopen(entry: _BrickEntry) -> tuple[Brick, BrickSpace | None]:
    brick = entry.reopen()
    return brick, _measure_space(brick)


def _measure_space(brick: Brick) -> BrickSpace | None:
    try:
        return brick.space()
    except BrickFault:
        return None


def _takes_new(entry: _BrickEntry) -> bool:
    """Return whether the brick accepts new shards, ignoring free space. For a bucket, see `in_service.bucket`."""
    if is_bucket(entry.record.id):
        return False
    return entry.state.condition is Condition.ONLINE and entry.record.admin_state.takes_new and not entry.late_writes


def _is_ample(space: BrickSpace) -> bool:
    return space.free >= _AMPLE_BYTES and (space.inodes is None or space.inodes >= _AMPLE_INODES)


def _has_space(space: BrickSpace | None, *, within_reserve: bool) -> bool:
    return space is None or space.free > (0 if within_reserve else reserve_bytes(space.total))
