"""Usable capacity of a set of bricks, as reported by statfs.

Bricks on the same device share its space, and a brick holds at most one shard of a segment. A reserve on each device is
never counted, so that a full volume can still log file deletions. Each shard also takes an inode of its device.
"""

import math
import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final, Protocol

import attrs

from dwd.model.ids import BrickId
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.protection import Protection
from dwd.model.units import GIB, KIB
from dwd.placement.rendezvous import Candidate, ShardPlacer

RESERVE_BYTES_MAX: Final = 1 * GIB  # per device; more would be wasteful on a large one
NEARLY_FULL: Final = 0.1  # a volume is nearly full when less than this fraction is free
_RESERVE_DIVISOR: Final = 20  # a small device reserves one twentieth instead
RESERVE_INODES_MAX: Final = 4096  # per device
_RESERVE_INODES_DIVISOR: Final = 1000
_BYTES_PER_INODE: Final = 32 * KIB  # a device with a free inode for this many free bytes has enough of them
_EXACT_DEVICES: Final = 16  # with more, several fill in each step of an estimate, which bounds its cost
_SHARD_OVERHEAD_BYTES: Final = 8 * KIB  # header page plus rounding to file system blocks


class DeviceSpace(Protocol):
    """The space that a brick reports for its device (see `ports.BrickSpace`)."""

    @property
    def total(self) -> int:
        """The size of the device in bytes."""

    @property
    def free(self) -> int:
        """The free space on the device in bytes."""

    @property
    def device(self) -> int:
        """The device id. Bricks on the same device share its space."""

    @property
    def inodes(self) -> int | None:
        """The free inodes outside the reserve, or None if there is no limit."""


@attrs.frozen
class Capacity:
    """Total and free space in bytes of file data, at a given protection."""

    total: int
    free: int


@attrs.frozen
class WritableSpace:
    """What new data can take until the volume is full."""

    bytes: int = 0  # of file data, in whole segments
    until_first_full: int = 0  # the part of that before a device fills
    segments: float = math.inf  # of any size, that the free inodes allow if they are scarce


def reserve_inodes(device_total: int) -> int:
    """Return the inodes reserved on a device that has this many."""
    return min(device_total // _RESERVE_INODES_DIVISOR, RESERVE_INODES_MAX)


def reserve_bytes(device_total: int) -> int:
    """Return the bytes reserved on a device of this size."""
    return min(device_total // _RESERVE_DIVISOR, RESERVE_BYTES_MAX)


def capacity(bricks: Sequence[DeviceSpace], protection: Protection) -> Capacity:
    """Return the total and free capacity of the bricks, counted in whole segments.

    If there are fewer bricks than the protection's width, the surplus shards count as unplaced. With fewer than k
    bricks, nothing can be stored.
    """
    count = Counter(brick.device for brick in bricks)
    devices = {brick.device: brick for brick in bricks}
    width = min(protection.width, len(bricks))
    if width < protection.k:
        return Capacity(total=0, free=0)
    shard = protection.shard_length(SEGMENT_BYTES_MAX) + _SHARD_OVERHEAD_BYTES
    total, free = {}, {}
    for device, space in devices.items():
        reserve = reserve_bytes(space.total)
        total[device] = max(0, space.total - reserve) // shard
        free[device] = max(0, space.free - reserve) // shard
        if space.inodes is not None:
            free[device] = min(free[device], space.inodes)
    return Capacity(
        total=_segments(total, count, width) * SEGMENT_BYTES_MAX,
        free=_segments(free, count, width) * SEGMENT_BYTES_MAX,
    )


def _segments(shards: dict[int, int], bricks: Counter[int], width: int) -> int:
    """Return the maximum number of `width`-shard segments that fit, given each device's capacity in shards.

    A device holds at most one shard of each segment per brick. The number of shards that the devices can accept for n
    segments grows no faster than n, so the feasible values form a range starting at zero, and bisection finds its end.
    """
    low, high = 0, sum(shards.values()) // width
    while low < high:
        middle = (low + high + 1) // 2
        if sum(min(free_shards, middle * bricks[device]) for device, free_shards in shards.items()) >= middle * width:
            low = middle
        else:
            high = middle - 1
    return low


def writable_space(
    candidates: Sequence[Candidate], spaces: Mapping[BrickId, DeviceSpace], wanted: Protection, margin: int
) -> WritableSpace:
    """Return what fits if bricks fill by their weights, and the mode narrows until only `margin` bricks have space."""
    devices = {candidate.brick: spaces[candidate.brick].device for candidate in candidates}
    free = {space.device: float(space.free - reserve_bytes(space.total)) for space in spaces.values()}
    inodes = {space.device: math.inf if space.inodes is None else space.inodes for space in spaces.values()}
    segments = math.inf
    if any(inodes[device] * _BYTES_PER_INODE < free[device] for device in devices.values()):
        segments = sum(_Filling(candidates, devices, wanted, margin, dict.fromkeys(free, math.inf), dict(inodes)).run())
    steps = _Filling(candidates, devices, wanted, margin, free, inodes).run()
    whole, first = (int(round(sum(part), 3)) * SEGMENT_BYTES_MAX for part in (steps, steps[:1]))
    return WritableSpace(whole, first, segments)


@attrs.define
class _Filling:
    """A simulation of writing whole segments until the volume is full."""

    candidates: Sequence[Candidate]
    devices: Mapping[BrickId, int]
    wanted: Protection
    margin: int
    free: dict[int, float]  # bytes, by device
    inodes: dict[int, float]

    def run(self) -> list[float]:
        """Return the number of segments in each step, which ends when a device is full."""
        steps, placer = list[float](), ShardPlacer(self.candidates)
        while placer.bricks > self.margin:
            mode, rates = placer.fitting(self.wanted), dict[int, float]()
            for brick, share in placer.shares(mode.width).items():
                rates[self.devices[brick]] = rates.get(self.devices[brick], 0.0) + share
            shard = mode.shard_length(SEGMENT_BYTES_MAX) + _SHARD_OVERHEAD_BYTES
            shards = {device: max(0.0, min(self.free[device] / shard, self.inodes[device])) for device in rates}
            ends = {device: shards[device] / rate if rate else math.inf for device, rate in rates.items()}
            end, placer = self._drop_first(ends, mode)
            if end == math.inf:
                return [*steps, end]
            taken = {device: min(shards[device], rate * end) for device, rate in rates.items()}
            for device, count in taken.items():
                self.free[device] -= count * shard
                self.inodes[device] -= count
            steps.append(sum(taken.values()) / mode.width)
        return steps

    def _drop_first(self, ends: Mapping[int, float], mode: Protection) -> tuple[float, ShardPlacer]:
        """Drop the devices that fill first, and return when the last of them does, and a placer for the rest."""
        order = sorted(ends.values())
        position = len(order) // 2 if len(order) > _EXACT_DEVICES else 0
        while True:
            rest = [each for each in self.candidates if ends.get(self.devices[each.brick], 0.0) > order[position]]
            placer = ShardPlacer(rest)
            if not position or (placer.bricks > self.margin and placer.fitting(self.wanted) == mode):
                self.candidates = rest
                return order[position], placer
            position //= 2


def capacity_weights(new: Sequence[DeviceSpace], known: Sequence[tuple[DeviceSpace, float]]) -> list[float]:
    """Return the weights that make new bricks fill at the rate of known ones, which are given with their weights.

    Without known bricks, the largest new one gets 1. Rounding gives disks of one nominal size the same weight.
    """
    count = Counter(space.device for space in (*new, *(space for space, _ in known)))

    def size(space: DeviceSpace) -> float:
        return max(1, space.total) / count[space.device]

    units = [size(space) / weight for space, weight in known if weight > 0]
    unit = statistics.median_high(units) if units else max(map(size, new), default=1.0)
    return [float(f"{size(space) / unit:.2g}") for space in new]
