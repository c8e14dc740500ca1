"""What goes wrong in the regions' ordeal: one fault after the other, in rounds that have each kind, drawn by a seed."""

import random
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

import attrs

from tests.cluster.machines import Machine
from tests.mount.volume import wait_until
from tests.regions.world import Region, World
from tests.regions.writers import OWNED, SHARED

_LASTS_S: Final = (4.0, 22.0)  # some end before anybody has noticed, others after a fail-over
_CALM_S: Final = (3.0, 10.0)
_BACK_S_MAX: Final = 90.0


@attrs.define(eq=False)
class Storms:
    """When perform() returns all is mended."""

    world: World
    chance: random.Random
    say: Callable[[str], None]
    counts: Counter[str] = attrs.field(factory=Counter)
    _home: int = 0  # which region that is, of what is promoted

    def perform(self, seconds: float) -> None:
        """Begin faults for so long. A home is replaced first, so that the shortest run has that."""
        end = time.monotonic() + seconds
        kinds = [self._part_one, self._part_two, self._part_one_way, self._part_leader, *[self._kill_leader] * 3]
        while True:
            for fault in (self._replace_home, *self.chance.sample(kinds, len(kinds))):
                time.sleep(self.chance.uniform(*_CALM_S))
                if time.monotonic() > end:
                    return
                fault()

    def _note(self, kind: str, *names: str) -> None:
        self.counts[kind] += 1
        self.say(f"{kind}: {' '.join(names)}")

    def _last(self) -> None:
        time.sleep(self.chance.uniform(*_LASTS_S))

    @contextmanager
    def _cutting(self, ways: Iterable[tuple[Region, Region]]) -> Iterator[None]:
        self.world.ocean.cut = frozenset((one.switch.subnet, other.switch.subnet) for one, other in ways)
        try:
            yield
        finally:
            self.world.ocean.cut = frozenset()
            self.say("mended")

    def _around(self, region: Region) -> list[tuple[Region, Region]]:
        return [way for other in self.world.regions for way in ((region, other), (other, region))]

    def _part_one(self) -> None:
        region = self.chance.choice(self.world.regions)
        self._note("region cut off", region.name)
        with self._cutting(self._around(region)):
            self._last()

    def _part_two(self) -> None:
        one, other = self.chance.sample(self.world.regions, 2)
        self._note("link cut", one.name, other.name)
        with self._cutting([(one, other), (other, one)]):
            self._last()

    def _part_one_way(self) -> None:
        one, other = self.chance.sample(self.world.regions, 2)
        self._note("link cut one way", one.name, other.name)
        with self._cutting([(one, other)]):
            self._last()

    def _part_leader(self) -> None:
        """From the nodes of its own region; other regions reach it."""
        region = max(self.chance.sample(self.world.regions, 2), key=lambda one: len(one.cluster.machines))
        leader = region.leader()
        number = region.cluster.machines.index(leader) + 1
        others = set(range(1, len(region.cluster.machines) + 1)) - {number}
        self._note("leader cut from its region", region.name, leader.name)
        for other in others:
            region.switch.drop(number, other)
        self._last()
        for other in others:
            region.switch.deliver(number, other)

    def _kill_leader(self) -> None:
        region = self.chance.choice(self.world.regions)
        with self._without_leader(region):
            time.sleep(self.chance.uniform(*_CALM_S))

    @contextmanager
    def _without_leader(self, region: Region) -> Iterator[None]:
        leader = region.leader()
        self._note("leader killed", region.name, leader.name)
        leader.kill()
        yield
        _bring_back(leader, region)

    def _replace_home(self) -> None:
        """It is cut off and goes on alone, loses its leader, is replaced, and comes back."""
        regions = self.world.regions
        old = regions[self._home]
        self._home = (self._home + self.chance.randrange(1, len(regions))) % len(regions)
        new = regions[self._home]
        wait_until(lambda: _can_take_over(new, old), f"{new.name} has a moment of {old.name}", _BACK_S_MAX)
        self._note("home replaced", old.name, "by", new.name)
        with self._cutting(self._around(old)):
            time.sleep(self.chance.uniform(*_CALM_S))
            with self._without_leader(old):
                for path in (f"/{OWNED}", f"/{SHARED}", "/"):
                    new.ask("region promote", "--path", path)
            self._last()


def _can_take_over(new: Region, old: Region) -> bool:
    time.sleep(0.2)
    return new.homes()["/"] == old.name and new.ask("region status", old.name)["regions"][0]["state"] == "active"


def _bring_back(machine: Machine, region: Region) -> None:
    if machine is not region.mounted:  # a mount does that for its own
        machine.launch()
    wait_until(lambda: machine.is_there, "the daemon is back", _BACK_S_MAX)
