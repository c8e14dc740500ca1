"""This node's brick set: which bricks are open, what each may be used for, and why.

A brick is in `online()` only while its directory exists and holds the superblock it was opened with; open descriptors
alone are not enough. Every brick is probed periodically (see `dwd.bricks.bricks`) and immediately after
an error. A missing brick is accepted again only with the same UUID. Any disk call can hang, so all of them run in
threads.
"""

from collections.abc import Callable, Collection, Mapping
from types import MappingProxyType
from typing import Final, TypeVar

import attrs
import trio

from dwd.bricks.conditions import BrickCondition, Condition
from dwd.bricks.in_service import InServiceBricks
from dwd.bricks.locality import NodeLocality
from dwd.model.buckets import BUCKET_PROBE_S, is_bucket
from dwd.model.cluster import FIRST_NODE
from dwd.model.errors import BrickFault, DwError, NoSpace, Refusal, ShardMissing, is_exhaustion
from dwd.model.ids import BrickId, NodeId
from dwd.model.protection import Protection
from dwd.model.topology import BrickAdminState, Domain, Level, level_to_spread_over, parse_domain
from dwd.placement.capacity import reserve_bytes
from dwd.placement.health import BrickHealth, BrickHealthState, Health, against, peer_medians
from dwd.placement.rendezvous import Candidate
from dwd.ports import Brick, BrickSpace
from dwd.runtime.aligned_ticks import until_next_beat
from dwd.runtime.pausable_timeout import allowing
from dwd.statemachine.schema.records import BrickRecord

_T = TypeVar("_T")

_PERIOD_S: Final = 1.0
_PERIOD_S_MIN: Final = 0.05  # minimum time between probe rounds, however many errors occur
_ANSWER_S_MAX: Final = 5.0  # probe timeout; a slower brick is treated as offline
_BUCKET_ANSWER_S_MAX: Final = 15.0  # longer than the timeout of its client, whose error names the cause
_PROBES_MAX: Final = 8  # probe threads; a hung probe holds its thread until the disk responds
_MEASURE_S_MAX: Final = 0.5  # after this timeout a brick keeps its previous measurement
_UNBOUNDED: Final = trio.CapacityLimiter(float("inf"))  # measuring threads, at most one per brick


@attrs.define(eq=False)
class _BrickEntry:
    """The tracked state of one brick."""

    record: BrickRecord
    reopen: Callable[[], Brick]
    state: BrickCondition
    brick: Brick | None = None  # set while the brick is open
    health: BrickHealth = attrs.Factory(lambda: BrickHealth(trio.current_time()))
    verdict: Health | None = None
    room: BrickSpace | None = None
    appearances: int = 0  # value of the set-wide counter when this brick last came online
    absence: float = 0.0  # seconds it had been offline before that
    faults: int = 0  # failed or abandoned operations, whose effect is unknown
    late_writes: set[object] = attrs.Factory(set)
    look: trio.Event | None = None  # probe in progress; set when it ends
    looked: float = float("-inf")  # start time of the last completed probe
    hangs: bool = False  # a probe thread has not returned
    is_measured: bool = False  # a thread is measuring its free space


_REST_S: Final = 10.0  # idle after this long without brick I/O or changes to the set
_RARER: Final = 4  # factor by which the interval grows when idle
_SLACK_S: Final = 0.5  # tolerance, because probes run on one-second ticks


class ProbeIntervals:
    """The probe schedule of one brick set. Times are in seconds.

    Probes account for half of the work of an idle cluster. Using a brick also reveals whether it has failed, so probes
    matter least, and are made less often, while no brick is in use.
    """

    def __init__(self) -> None:
        self._is_stirred = True
        self._stirred_at = 0.0
        self._rests = False

    def stir(self) -> None:
        """Record activity: a brick was used, came online or went offline."""
        self._is_stirred = True

    def begin_round(self, now: float) -> None:
        """Start a probe round. Call this before `is_due`."""
        if self._is_stirred:
            self._is_stirred, self._stirred_at = False, now
        self._rests = now - self._stirred_at >= _REST_S

    def is_due(self, unseen_s: float, *, is_near: bool) -> bool:
        """Return whether a probe is due: every second, or every third for a remote brick; less often if idle."""
        period_s = (1 if is_near else 3) * (_RARER if self._rests else 1)
        return period_s == 1 or unseen_s >= period_s - _SLACK_S


class Bricks:
    """All bricks known to this node, online or not. A record without a UUID accepts the first brick found."""

    def __init__(self, level: Level = Level.BRICK, here: NodeId = FIRST_NODE) -> None:
        """Create an empty set for node `here` that spreads shards across failure domains at `level`."""
        self.level = self._wanted_level = level  # `level` is the level currently in effect
        self.in_service = InServiceBricks(level, ())
        self._here = here
        self._places: dict[BrickId, _BrickEntry] = {}
        self._online: dict[BrickId, Brick] = {}
        self._kept_back: dict[int, int] = {}
        self._view: Mapping[BrickId, Brick] = MappingProxyType(self._online)
        self._threads = trio.CapacityLimiter(_PROBES_MAX)
        self._doubt = trio.Event()
        self._appearances = 0
        self._looks = ProbeIntervals()
        self._standpoint: NodeLocality | None = None
        self.bucket: BrickId | None = None  # the bucket brick, online or not
        self.changed = trio.Event()  # replaced whenever the set, a record or a condition changes

    def spread_over(self, level: Level) -> None:
        """Spread shards across failure domains at `level`, or across nodes while only one domain is writable."""
        self._wanted_level = level
        self._announce()

    def attach(self, brick: Brick, record: BrickRecord, reopen: Callable[[], Brick]) -> None:
        """Add an open brick to the set.

        `reopen` is called to find the brick again after it goes offline. It blocks, and raises BrickFault if the brick
        is absent or a Refusal if a different brick is in its place.
        """
        self._places[record.id] = place = _BrickEntry(
            record, reopen, BrickCondition(Condition.MISSING, "not probed yet")
        )
        self._appear(place, brick, None)

    def expect(self, record: BrickRecord, reopen: Callable[[], Brick], evidence: str, *, seen: bool = True) -> None:
        """Add a brick that is currently offline and keep probing for it. `seen` means it was probed before."""
        self._places[record.id] = _BrickEntry(record, reopen, BrickCondition(Condition.MISSING, evidence, seen))
        self._announce()

    def update(self, record: BrickRecord) -> None:
        """Apply a changed brick record."""
        place = self._places[record.id]
        if (place.record.standing, record.standing) == (
            BrickAdminState.EJECTED,
            BrickAdminState.ACTIVE,
        ):  # or it is ejected again
            place.health, place.verdict = BrickHealth(trio.current_time()), None
        place.record = record
        self._list(place)
        self._announce()

    def detach(self, number: BrickId) -> None:
        """Remove a brick from the set and close its files in a thread, because the disk may hang."""
        place = self._places.pop(number)
        self._online.pop(number, None)
        if place.brick is not None:
            trio.lowlevel.start_thread_soon(place.brick.close, lambda _: None)
        self._announce()

    def close(self) -> None:
        """Close the files of all online bricks."""
        for brick in self._online.values():
            brick.close()

    # -- Brick selection -----------------------------------------------------------------------------------------------

    def find(self, number: BrickId) -> Brick | None:
        """Return the brick if it is readable, even if it is suspected, or None."""
        return self._online.get(number)

    def online(self) -> Mapping[BrickId, Brick]:
        """Return a live view of all readable bricks; the same mapping object on every call."""
        return self._view

    def records(self) -> Mapping[BrickId, BrickRecord]:
        """Return the records of all known bricks, online or not."""
        return {number: place.record for number, place in self._places.items()}

    def doubtful(self, number: BrickId) -> bool:
        """Return whether a readable brick should be read only as a last resort."""
        place = self._places.get(number)
        return (
            place is None
            or place.state.condition is not Condition.ONLINE
            or place.record.standing is BrickAdminState.EJECTED
        )

    def writable(self, *, within_reserve: bool = False) -> list[Candidate]:
        """Return the disks that accept new shards. Healing sets `within_reserve` to use reserved space."""
        return [
            Candidate(number, place.record.weight, self.domain(number))
            for number, place in self._places.items()
            if _takes_new(place) and _has_room(self._left(place), within_reserve=within_reserve)
        ]

    def full(self) -> list[BrickId]:
        """Return the bricks that would accept new shards but have only reserved space left."""
        takers = (number for number, place in self._places.items() if _takes_new(place))
        return [number for number in takers if not _has_room(self._left(self._places[number]), within_reserve=False)]

    def margin_due(self, wanted: Protection, avoided: Collection[BrickId] = ()) -> int:
        """Return the redundancy a new segment must have. Missing bricks lower it; lack of space never does."""
        takers = {number for number, place in self._places.items() if _takes_new(place) and number not in avoided}
        return max(0, min(wanted.m, len(takers.union(self.full())) - 1))

    def domain(self, number: BrickId) -> str:
        """Return the failure domain of a known brick."""
        return parse_domain(self._places[number].record.domain).at(self.level, number)

    def stand_at(self, node: NodeId, place: Domain) -> None:
        """Set the node and location from which brick distances are measured."""
        self._standpoint = NodeLocality(node, place)

    def distance(self, number: BrickId) -> int:
        """Return the distance to a brick as defined by `Domain.distance`; 0 for a local brick."""
        place = self._places.get(number)
        return 0 if place is None or self._standpoint is None else self._standpoint.distance(place.record)

    def condition(self, number: BrickId) -> BrickCondition:
        """Return the current condition of a brick."""
        place = self._places.get(number)
        return BrickCondition(Condition.MISSING, "this node has no record of it") if place is None else place.state

    def latency(self, number: BrickId) -> float | None:
        """Return a brick's recent latency in seconds; None if it is offline or has too few samples."""
        place = self._places.get(number)
        return None if place is None or place.brick is None else place.health.latency

    def verdict(self, number: BrickId) -> Health | None:
        """Return a brick's health verdict from errors and latency; None if not assessed since it came online."""
        return self._places[number].verdict

    def appearances(self, number: BrickId) -> int:
        """Return a counter that rises when the brick is added, returns or is replaced, and needs rechecking."""
        return self._places[number].appearances

    def renew(self, number: BrickId) -> None:
        """Treat a brick that has just gained shards as if it had come back online."""
        self._appearances += 1
        self._places[number].appearances = self._appearances
        self._announce()

    def faults(self, number: BrickId) -> int:
        """Return the number of failed or abandoned operations on a brick, whose effects are unknown."""
        return self._places[number].faults

    def absence(self, number: BrickId) -> float:
        """Return how many seconds a brick was offline before it last returned; 0 if it never was."""
        return self._places[number].absence

    # -- Free space ----------------------------------------------------------------------------------------------------

    def keep_back(self, device: int, size: int) -> None:
        """Withhold `size` bytes of a device from shard storage, in addition to its reserve."""
        self._kept_back[device] = size

    def rooms(self) -> Mapping[BrickId, BrickSpace]:
        """Return the last measured space of every online brick."""
        left = {number: self._left(place) for number, place in self._places.items() if place.brick is not None}
        return {number: room for number, room in left.items() if room is not None}

    def _left(self, place: _BrickEntry) -> BrickSpace | None:
        room = place.room
        return room and attrs.evolve(room, free=max(0, room.free - self._kept_back.get(room.device, 0)))

    async def measure(self) -> None:
        """Measure the space of every device. A device that times out keeps its previous values."""
        devices: set[int] = set()
        async with trio.open_nursery() as nursery:
            for place in self._places.values():
                if place.brick is None or place.is_measured or (place.room and place.room.device in devices):
                    continue
                nursery.start_soon(self._measure, place, place.brick)
                if place.room is not None:
                    devices.add(place.room.device)

    async def _measure(self, place: _BrickEntry, brick: Brick) -> None:
        def perform() -> BrickSpace | None:
            place.is_measured = True
            try:
                return _room_of(brick)
            finally:
                place.is_measured = False

        with trio.move_on_after(_MEASURE_S_MAX):
            room = await trio.to_thread.run_sync(perform, limiter=_UNBOUNDED, abandon_on_cancel=True)
            if place.brick is brick:
                place.room = room
            for other in self._places.values():
                if room is not None and other.room is not None and other.room.device == room.device:
                    other.room = attrs.evolve(room, st_dev=other.room.st_dev)

    # -- Operation outcomes --------------------------------------------------------------------------------------------

    def report(self, number: BrickId, seconds: float | None, failure: DwError | None) -> None:
        """Record the outcome of a brick operation. Pass `seconds` only if it is comparable across bricks."""
        place = self._places.get(number)
        if place is None:
            return
        self._looks.stir()
        evidence = against(failure)
        if evidence is not None or seconds is not None:
            place.health.observe(trio.current_time(), seconds or 0.0, evidence)
        if isinstance(failure, NoSpace):
            self._fill(place)
        elif is_exhaustion(failure):
            self._doubt.set()  # a failed probe closes the brick's cached descriptors
        elif isinstance(failure, BrickFault) and not isinstance(failure, ShardMissing):  # normal on a new brick
            place.faults += 1
            self._doubt.set()

    def _fill(self, full: _BrickEntry) -> None:
        """Mark the brick's device as full until it is measured again."""
        for place in self._places.values():
            if place.room is not None and full.room is not None and place.room.device == full.room.device:
                place.room = attrs.evolve(place.room, free=0)

    def write_is_late(self, number: BrickId, write: object) -> None:
        """Record an abandoned write that is still running. The brick takes no shards until `write_ended`."""
        place = self._places.get(number)
        if place is not None:
            place.late_writes.add(write)
            place.faults += 1
            self._announce()

    def write_ended(self, number: BrickId, write: object) -> None:
        """Record that a late write has finished. The brick may have been replaced in the meantime."""
        place = self._places.get(number)
        if place is not None and write in place.late_writes:
            place.late_writes.remove(write)
            self._announce()

    def is_late(self, number: BrickId) -> bool:
        """Return whether an abandoned write may still modify the brick."""
        place = self._places.get(number)
        return place is not None and bool(place.late_writes)

    # -- Probing -------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Probe all bricks periodically until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                doubted, self._doubt = self._doubt.is_set(), trio.Event()
                self._looks.begin_round(trio.current_time())
                for place in list(self._places.values()):
                    if place.look is None and self._is_due(place, doubted=doubted):
                        nursery.start_soon(self._look, place)
                self._judge()
                if doubted:
                    await trio.sleep(_PERIOD_S_MIN)
                with until_next_beat(_PERIOD_S):
                    await self._doubt.wait()

    def _is_due(self, place: _BrickEntry, *, doubted: bool) -> bool:
        unseen_s, is_sound = trio.current_time() - place.looked, place.state.condition is Condition.ONLINE
        if is_bucket(place.record.id):
            return unseen_s >= (BUCKET_PROBE_S if is_sound and not doubted else _SLACK_S)
        return doubted or not is_sound or self._looks.is_due(unseen_s, is_near=place.record.node == self._here)

    async def inspect(self, number: BrickId) -> bool:
        """Probe a brick now and return whether it is online."""
        place = self._places.get(number)
        asked = trio.current_time()
        while place is not None and place.looked < asked:
            if place.look is not None:
                await place.look.wait()
            elif place.hangs:
                break
            else:
                await self._look(place)
        return place is not None and place.brick is not None

    async def _look(self, place: _BrickEntry) -> None:
        """Probe a brick, unless a probe is running. `inspect` waits for that one, and repeats it if too old."""
        if place.look is not None or place.hangs:
            return
        began = trio.current_time()
        place.look = ended = trio.Event()
        try:
            await self._look_bounded(place)
            place.looked = began  # a cancelled probe does not count
        finally:
            place.look = None
            ended.set()

    async def _look_bounded(self, place: _BrickEntry) -> None:
        brick = place.brick
        timeout_s = _BUCKET_ANSWER_S_MAX if is_bucket(place.record.id) else _ANSWER_S_MAX
        async with allowing(timeout_s) as allowance:
            try:
                if brick is not None:
                    began = trio.current_time()
                    await self._in_thread(place, lambda: self._probe(place, brick))
                    place.health.observe(trio.current_time(), trio.current_time() - began, None)
                else:
                    self._appear(place, *await self._in_thread(place, lambda: _reopened(place)))
            except BrickFault as fault:
                if not is_exhaustion(fault):  # otherwise the probe has shown nothing, and is repeated
                    self._vanish(place, Condition.MISSING, str(fault))
            except Refusal as refusal:
                self._vanish(place, Condition.FOREIGN, str(refusal))
        if allowance.scope.cancelled_caught:
            self._vanish(place, Condition.FAULTED, f"it has not responded for {timeout_s:.0f} s")

    async def _in_thread(self, place: _BrickEntry, function: Callable[[], _T]) -> _T:
        def perform() -> _T:
            place.hangs = True  # set only here: a call cancelled while queued for a thread never runs
            try:
                return function()
            finally:
                place.hangs = False

        return await trio.to_thread.run_sync(perform, limiter=self._threads, abandon_on_cancel=True)

    def _probe(self, place: _BrickEntry, brick: Brick) -> None:
        try:
            brick.probe()
        except DwError:
            brick.close()  # drops only cached descriptors
            raise
        # Remote bricks are left to measure(), because each costs an extra call.
        if place.room is None or place.record.node == self._here:
            place.room = _room_of(brick)

    def _judge(self) -> None:
        """Assess the online disks. A bucket is never suspected: it has no peers, and nothing could take its data."""
        disks = ((number, place) for number, place in self._places.items() if not is_bucket(number))
        here = {number: place for number, place in disks if place.brick is not None}
        peers, now = peer_medians({number: place.health.latency for number, place in here.items()}), trio.current_time()
        for number, place in here.items():
            before, place.verdict = place.verdict, place.health.judge(now, peers[number])
            verdict = place.verdict.verdict
            sound = verdict is BrickHealthState.HEALTHY
            self._become(place, Condition.ONLINE if sound else Condition.SUSPECTED, place.verdict.evidence)
            if verdict is BrickHealthState.EJECTED and (before is None or before.verdict is not verdict):
                self._announce()  # it remains suspected until the ejection is recorded

    def _appear(self, place: _BrickEntry, brick: Brick, room: BrickSpace | None) -> None:
        if place.record.uuid not in {b"", brick.uuid}:
            brick.close()
            self._vanish(place, Condition.FOREIGN, f"a different brick is in its place (uuid {brick.uuid.hex()})")
            return
        place.absence = trio.current_time() - place.state.since
        place.brick = brick
        place.health = BrickHealth(trio.current_time())
        place.verdict = None
        place.room = room
        self._appearances += 1
        place.appearances = self._appearances
        self._become(place, Condition.ONLINE, "")

    def _vanish(self, place: _BrickEntry, condition: Condition, evidence: str) -> None:
        place.brick = None
        place.verdict = None
        self._become(place, condition, evidence)

    def _become(self, place: _BrickEntry, condition: Condition, evidence: str) -> None:
        if place.state.condition is condition:
            place.state = attrs.evolve(place.state, evidence=evidence, is_seen=True)
            return
        place.state = BrickCondition(condition, evidence)
        self._list(place)
        self._announce()

    def _list(self, place: _BrickEntry) -> None:
        """Update the brick's entry in `online()`."""
        number = place.record.id
        if self._places.get(number) is not place:
            return  # detached during a probe
        if place.brick is not None and place.record.standing.readable:
            self._online[number] = place.brick
        else:
            self._online.pop(number, None)

    def _announce(self) -> None:
        self.bucket = max(filter(is_bucket, self._places), default=None)
        self.in_service = InServiceBricks(self._wanted_level, self.records().values())
        taking = (place.record.domain for place in self._places.values() if _takes_new(place))
        self.level = level_to_spread_over(self._wanted_level, taking)
        self._looks.stir()
        self.changed.set()
        self.changed = trio.Event()


def _reopened(place: _BrickEntry) -> tuple[Brick, BrickSpace | None]:
    brick = place.reopen()
    return brick, _room_of(brick)


def _room_of(brick: Brick) -> BrickSpace | None:
    try:
        return brick.space()
    except BrickFault:
        return None


def _takes_new(place: _BrickEntry) -> bool:
    """Return whether the brick accepts new shards, ignoring free space. For a bucket, see `in_service.bucket`."""
    if is_bucket(place.record.id):
        return False
    return place.state.condition is Condition.ONLINE and place.record.standing.takes_new and not place.late_writes


def _has_room(room: BrickSpace | None, *, within_reserve: bool) -> bool:
    return room is None or room.free > (0 if within_reserve else reserve_bytes(room.total))
