"""The set of bricks of this node: which are open, what each may be used for, and the evidence.

Rules: a brick is in `online()` only while its folder is there and has the superblock that it was opened with;
descriptors that are still open do not count. Every brick is looked at now and then (look_periods.py), and at
once after an error; one that is gone comes back only with the same uuid. A disk may hang at any call: threads make all.
"""

from collections.abc import Callable, Collection, Mapping
from types import MappingProxyType
from typing import Final, TypeVar

import attrs
import trio

from dwd.model.cluster import FIRST_NODE
from dwd.model.errors import BrickFault, DwError, NoSpace, Refusal, ShardMissing
from dwd.model.ids import BrickId, NodeId
from dwd.model.protection import Protection
from dwd.model.topology import Domain, Level, Standing, level_to_spread_over, parse_domain
from dwd.namespace.records import BrickRecord
from dwd.placement.capacity import reserve_bytes
from dwd.placement.health import BrickHealth, Health, Verdict, against, peer_medians
from dwd.placement.rendezvous import Candidate
from dwd.ports import Brick, BrickSpace
from dwd.services.bricks.conditions import BrickCondition, Condition
from dwd.services.bricks.in_service import InService
from dwd.services.bricks.look_periods import LookPeriods
from dwd.services.bricks.standpoint import Standpoint
from dwd.services.timing.allowance import allowing
from dwd.services.timing.beats import until_next_beat

_T = TypeVar("_T")

_PERIOD_S: Final = 1.0
_PERIOD_S_MIN: Final = 0.05  # between two rounds, however many errors there are
_ANSWER_S_MAX: Final = 5.0  # to a probe: a brick that takes longer counts as gone
_PROBES_MAX: Final = 8  # threads; one that hangs keeps its thread until the disk answers
_MEASURE_S_MAX: Final = 0.5  # then a brick keeps the figures that it had
_UNBOUNDED: Final = trio.CapacityLimiter(float("inf"))  # threads that measure: one for each brick


@attrs.define(eq=False)
class _Place:
    """What is kept of one brick."""

    record: BrickRecord
    reopen: Callable[[], Brick]
    state: BrickCondition
    brick: Brick | None = None  # not None: it is in online()
    health: BrickHealth = attrs.Factory(lambda: BrickHealth(trio.current_time()))
    verdict: Health | None = None
    room: BrickSpace | None = None
    appearances: int = 0  # of all bricks, when it last came
    absence: float = 0.0  # seconds before that
    faults: int = 0  # operations that failed, or were given up: nobody knows what became of them
    late_writes: set[object] = attrs.Factory(set)
    look: trio.Event | None = None  # being looked at: set when that ends
    looked: float = float("-inf")  # when the last look that ended had begun
    hangs: bool = False  # a thread that was sent to look has not come back
    is_measured: bool = False  # a thread is at it


class Bricks:
    """All bricks that records name on this node, here or not. A record without a uuid takes the first that comes."""

    def __init__(self, level: Level = Level.BRICK, here: NodeId = FIRST_NODE) -> None:
        """`level`: of the failure domains that the shards of a segment are spread over; `here`: this node."""
        self.level = self._wanted_level = level  # `level` is what they are kept apart by now
        self.in_service = InService(level, ())
        self._here = here
        self._places: dict[BrickId, _Place] = {}
        self._online: dict[BrickId, Brick] = {}
        self._kept_back: dict[int, int] = {}
        self._view: Mapping[BrickId, Brick] = MappingProxyType(self._online)
        self._threads = trio.CapacityLimiter(_PROBES_MAX)
        self._doubt = trio.Event()
        self._appearances = 0
        self._looks = LookPeriods()
        self._standpoint: Standpoint | None = None
        self.changed = trio.Event()  # replaced whenever the set, a record or a condition changes

    def spread_over(self, level: Level) -> None:
        """From now on shards of a segment are kept apart at this level; by node, while just one such takes any."""
        self._wanted_level = level
        self._announce()

    def attach(self, brick: Brick, record: BrickRecord, reopen: Callable[[], Brick]) -> None:
        """Take an open brick into the set; `reopen` looks for it when it is lost.

        `reopen` blocks, and raises BrickFault (it is not there) or a Refusal (another lies there).
        """
        self._places[record.id] = place = _Place(record, reopen, BrickCondition(Condition.MISSING, "not looked at yet"))
        self._appear(place, brick, None)

    def expect(self, record: BrickRecord, reopen: Callable[[], Brick], evidence: str, *, seen: bool = True) -> None:
        """Know of a brick that is not here now; it is looked for. `seen`: somebody has looked before."""
        self._places[record.id] = _Place(record, reopen, BrickCondition(Condition.MISSING, evidence, seen))
        self._announce()

    def update(self, record: BrickRecord) -> None:
        """The brick's record has changed."""
        place = self._places[record.id]
        if (place.record.standing, record.standing) == (Standing.EJECTED, Standing.ACTIVE):  # else it is ejected anew
            place.health, place.verdict = BrickHealth(trio.current_time()), None
        place.record = record
        self._list(place)
        self._announce()

    def detach(self, number: BrickId) -> None:
        """Forget a brick and close its files; a disk that hangs may take its time for that."""
        place = self._places.pop(number)
        self._online.pop(number, None)
        if place.brick is not None:
            trio.lowlevel.start_thread_soon(place.brick.close, lambda _: None)
        self._announce()

    def close(self) -> None:
        """Close the files of all of them."""
        for brick in self._online.values():
            brick.close()

    # -- What a brick may be used for ----------------------------------------------------------------------------------

    def find(self, number: BrickId) -> Brick | None:
        """A brick that can be read, also a suspected one."""
        return self._online.get(number)

    def online(self) -> Mapping[BrickId, Brick]:
        """All that find() finds: always the same mapping."""
        return self._view

    def records(self) -> Mapping[BrickId, BrickRecord]:
        """All that are known, here or not."""
        return {number: place.record for number, place in self._places.items()}

    def doubtful(self, number: BrickId) -> bool:
        """Whether a brick that can be read had better be read last."""
        place = self._places.get(number)
        return (
            place is None or place.state.condition is not Condition.ONLINE or place.record.standing is Standing.EJECTED
        )

    def writable(self, *, within_reserve: bool = False) -> list[Candidate]:
        """The bricks that take new shards; those that have only their reserve left are asked for by healing."""
        return [
            Candidate(number, place.record.weight, self.domain(number))
            for number, place in self._places.items()
            if _takes_new(place) and _has_room(self._left(place), within_reserve=within_reserve)
        ]

    def full(self) -> list[BrickId]:
        """Bricks that would take new shards, and have only their reserve left."""
        takers = (number for number, place in self._places.items() if _takes_new(place))
        return [number for number in takers if not _has_room(self._left(self._places[number]), within_reserve=False)]

    def margin_due(self, wanted: Protection, avoided: Collection[BrickId] = ()) -> int:
        """How many of a new segment's shards may be lost: fewer than is wanted for want of bricks, never of room."""
        takers = {number for number, place in self._places.items() if _takes_new(place) and number not in avoided}
        return max(0, min(wanted.m, len(takers.union(self.full())) - 1))

    def domain(self, number: BrickId) -> str:
        """The failure domain of a brick that is known."""
        return parse_domain(self._places[number].record.domain).at(self.level, number)

    def stand_at(self, node: NodeId, place: Domain) -> None:
        """From now on distances are as seen from this node, which stands there."""
        self._standpoint = Standpoint(node, place)

    def distance(self, number: BrickId) -> int:
        """How far away a brick is, as Domain.distance has it; a brick of this node itself is at 0."""
        place = self._places.get(number)
        return 0 if place is None or self._standpoint is None else self._standpoint.distance(place.record)

    def condition(self, number: BrickId) -> BrickCondition:
        """What is known of a brick."""
        place = self._places.get(number)
        return BrickCondition(Condition.MISSING, "no record names it on this node") if place is None else place.state

    def latency(self, number: BrickId) -> float | None:
        """Seconds that operations on a brick take of late; None: too few to tell, or it is not here."""
        place = self._places.get(number)
        return None if place is None or place.brick is None else place.health.latency

    def verdict(self, number: BrickId) -> Health | None:
        """What a brick's errors and latency say; None: not judged since it appeared."""
        return self._places[number].verdict

    def appearances(self, number: BrickId) -> int:
        """Rises each time a brick comes, comes back, or is replaced: it is then to be compared with the records."""
        return self._places[number].appearances

    def renew(self, number: BrickId) -> None:
        """A brick has shards that it had not a moment ago: it counts as one that has come back."""
        self._appearances += 1
        self._places[number].appearances = self._appearances
        self._announce()

    def faults(self, number: BrickId) -> int:
        """How many operations on a brick have failed or were given up: what it did all the same is not known."""
        return self._places[number].faults

    def absence(self, number: BrickId) -> float:
        """For how many seconds a brick had been away when it came back last; 0: it never was."""
        return self._places[number].absence

    # -- Room ----------------------------------------------------------------------------------------------------------

    def keep_back(self, device: int, size: int) -> None:
        """So many bytes of a device are not for shards, beyond its reserve."""
        self._kept_back[device] = size

    def rooms(self) -> Mapping[BrickId, BrickSpace]:
        """The room of all that are here, as it was measured last."""
        left = {number: self._left(place) for number, place in self._places.items() if place.brick is not None}
        return {number: room for number, room in left.items() if room is not None}

    def _left(self, place: _Place) -> BrickSpace | None:
        room = place.room
        return room and attrs.evolve(room, free=max(0, room.free - self._kept_back.get(room.device, 0)))

    async def measure(self) -> None:
        """Measure every device now; one that does not answer in time keeps its figures."""
        devices: set[int] = set()
        async with trio.open_nursery() as nursery:
            for place in self._places.values():
                if place.brick is None or place.is_measured or (place.room and place.room.device in devices):
                    continue
                nursery.start_soon(self._measure, place, place.brick)
                if place.room is not None:
                    devices.add(place.room.device)

    async def _measure(self, place: _Place, brick: Brick) -> None:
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
                    other.room = room

    # -- What befalls them ---------------------------------------------------------------------------------------------

    def report(self, number: BrickId, seconds: float | None, failure: DwError | None) -> None:
        """Take note of the outcome of an operation on a brick; its time, if it can be compared with others'."""
        place = self._places.get(number)
        if place is None:
            return
        self._looks.stir()
        evidence = against(failure)
        if evidence is not None or seconds is not None:
            place.health.observe(trio.current_time(), seconds or 0.0, evidence)
        if isinstance(failure, NoSpace):
            self._fill(place)
        elif isinstance(failure, BrickFault) and not isinstance(failure, ShardMissing):  # a new brick lacks them all
            place.faults += 1
            self._doubt.set()

    def _fill(self, full: _Place) -> None:
        """Nothing more is put on this device until it has been measured again."""
        for place in self._places.values():
            if place.room is not None and full.room is not None and place.room.device == full.room.device:
                place.room = attrs.evolve(place.room, free=0)

    def write_is_late(self, number: BrickId, write: object) -> None:
        """A write was given up while its thread is still in it: nothing new goes there until write_ended()."""
        place = self._places.get(number)
        if place is not None:
            place.late_writes.add(write)
            place.faults += 1
            self._announce()

    def write_ended(self, number: BrickId, write: object) -> None:
        """The thread of a late write has come back; another brick may have taken the place of its own by now."""
        place = self._places.get(number)
        if place is not None and write in place.late_writes:
            place.late_writes.remove(write)
            self._announce()

    def is_late(self, number: BrickId) -> bool:
        """Whether a write that was given up may still touch the brick."""
        place = self._places.get(number)
        return place is not None and bool(place.late_writes)

    # -- Looking -------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Look at every brick, for ever."""
        async with trio.open_nursery() as nursery:
            while True:
                doubted, self._doubt = self._doubt.is_set(), trio.Event()
                self._looks.begin_round(trio.current_time())
                for place in list(self._places.values()):
                    if place.look is None and (doubted or self._is_due(place)):
                        nursery.start_soon(self._look, place)
                self._judge()
                if doubted:
                    await trio.sleep(_PERIOD_S_MIN)
                with until_next_beat(_PERIOD_S):
                    await self._doubt.wait()

    def _is_due(self, place: _Place) -> bool:
        unseen_s, is_sound = trio.current_time() - place.looked, place.state.condition is Condition.ONLINE
        return not is_sound or self._looks.is_due(unseen_s, is_near=place.record.node == self._here)

    async def inspect(self, number: BrickId) -> bool:
        """Look at a brick now; whether it is here."""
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

    async def _look(self, place: _Place) -> None:
        """One at a time: whoever asks while there is one waits for it, and looks again if it had begun before."""
        if place.look is not None or place.hangs:
            return
        began = trio.current_time()
        place.look = ended = trio.Event()
        try:
            await self._look_bounded(place)
            place.looked = began  # one that was cancelled has seen nothing
        finally:
            place.look = None
            ended.set()

    async def _look_bounded(self, place: _Place) -> None:
        brick = place.brick
        async with allowing(_ANSWER_S_MAX) as allowance:
            try:
                if brick is not None:
                    began = trio.current_time()
                    await self._in_thread(place, lambda: self._probe(place, brick))
                    place.health.observe(trio.current_time(), trio.current_time() - began, None)
                else:
                    self._appear(place, *await self._in_thread(place, lambda: _reopened(place)))
            except BrickFault as fault:
                self._vanish(place, Condition.MISSING, str(fault))
            except Refusal as refusal:
                self._vanish(place, Condition.FOREIGN, str(refusal))
        if allowance.scope.cancelled_caught:
            self._vanish(place, Condition.FAULTED, f"it has not answered for {_ANSWER_S_MAX:.0f} s")

    async def _in_thread(self, place: _Place, function: Callable[[], _T]) -> _T:
        def perform() -> _T:
            place.hangs = True  # not before: a call that is cancelled while it waits for a thread never gets one
            try:
                return function()
            finally:
                place.hangs = False

        return await trio.to_thread.run_sync(perform, limiter=self._threads, abandon_on_cancel=True)

    def _probe(self, place: _Place, brick: Brick) -> None:
        try:
            brick.probe()
        except DwError:
            brick.close()
            raise
        if place.room is None or place.record.node == self._here:  # others' are measured when room is: a call each
            place.room = _room_of(brick)

    def _judge(self) -> None:
        here = {number: place for number, place in self._places.items() if place.brick is not None}
        peers, now = peer_medians({number: place.health.latency for number, place in here.items()}), trio.current_time()
        for number, place in here.items():
            before, place.verdict = place.verdict, place.health.judge(now, peers[number])
            verdict = place.verdict.verdict
            sound = verdict is Verdict.HEALTHY
            self._become(place, Condition.ONLINE if sound else Condition.SUSPECTED, place.verdict.evidence)
            if verdict is Verdict.EJECTED and (before is None or before.verdict is not verdict):
                self._announce()  # though it stays suspected until that is recorded

    def _appear(self, place: _Place, brick: Brick, room: BrickSpace | None) -> None:
        if place.record.uuid not in {b"", brick.uuid}:
            brick.close()
            self._vanish(place, Condition.FOREIGN, f"the brick there has uuid {brick.uuid.hex()}: another")
            return
        place.absence = trio.current_time() - place.state.since
        place.brick = brick
        place.health = BrickHealth(trio.current_time())
        place.verdict = None
        place.room = room
        self._appearances += 1
        place.appearances = self._appearances
        self._become(place, Condition.ONLINE, "")

    def _vanish(self, place: _Place, condition: Condition, evidence: str) -> None:
        place.brick = None
        place.verdict = None
        self._become(place, condition, evidence)

    def _become(self, place: _Place, condition: Condition, evidence: str) -> None:
        if place.state.condition is condition:
            place.state = attrs.evolve(place.state, evidence=evidence, is_seen=True)
            return
        place.state = BrickCondition(condition, evidence)
        self._list(place)
        self._announce()

    def _list(self, place: _Place) -> None:
        """Bring online() up to date."""
        number = place.record.id
        if self._places.get(number) is not place:
            return  # it was detached while a thread looked at it
        if place.brick is not None and place.record.standing.readable:
            self._online[number] = place.brick
        else:
            self._online.pop(number, None)

    def _announce(self) -> None:
        self.in_service = InService(self._wanted_level, self.records().values())
        taking = (place.record.domain for place in self._places.values() if _takes_new(place))
        self.level = level_to_spread_over(self._wanted_level, taking)
        self._looks.stir()
        self.changed.set()
        self.changed = trio.Event()


def _reopened(place: _Place) -> tuple[Brick, BrickSpace | None]:
    brick = place.reopen()
    return brick, _room_of(brick)


def _room_of(brick: Brick) -> BrickSpace | None:
    try:
        return brick.space()
    except BrickFault:
        return None


def _takes_new(place: _Place) -> bool:
    """Whether new shards may go there, if there is room."""
    return place.state.condition is Condition.ONLINE and place.record.standing.takes_new and not place.late_writes


def _has_room(room: BrickSpace | None, *, within_reserve: bool) -> bool:
    return room is None or room.free > (0 if within_reserve else reserve_bytes(room.total))
