"""Three regions of one to three real nodes, each in a network namespace; an ocean between them, a mount in each."""

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import attrs

from tests.cluster.machines import Cluster, Machine
from tests.cluster.networks import Networks
from tests.mount.volume import wait_until
from tests.regions.ocean import Ocean
from tests.regions.writers import OWNED, SAFE, SHARED

NAMES: Final = ("eu", "us", "asia")
ROUND_TRIP_S: Final = 0.08
LOSS: Final = 0.01
_PATIENCE_S: Final = 120.0
_AGAIN_S: Final = 0.5


@attrs.define(eq=False)
class Region:
    """One cluster; its last node has the mount."""

    name: str
    switch: Networks
    cluster: Cluster

    @property
    def mounted(self) -> Machine:
        """The node that users work at."""
        return self.cluster.machines[-1]

    def ask(self, verb: str, *arguments: str) -> dict[str, Any]:
        """The report of a verb, which is asked again while it fails: a leader may have to be elected."""
        deadline = time.monotonic() + _PATIENCE_S
        while "error" in (report := self.mounted.ask(verb, *arguments, check=False)):
            assert time.monotonic() < deadline, f"{self.name}: dwd {verb} {arguments}: {report}"
            time.sleep(_AGAIN_S)
        return report

    def leader(self) -> Machine:
        """The node that leads it."""
        deadline = time.monotonic() + _PATIENCE_S
        while not (number := int(self.ask("node ls")["leader"])):
            assert time.monotonic() < deadline, f"nobody leads {self.name}"
            time.sleep(_AGAIN_S)
        return self.cluster.machines[number - 1]

    def homes(self) -> dict[str, str]:
        """Of each realm, by its path."""
        return {realm["path"]: realm["home"] for realm in self.ask("geo ls")["realms"]}

    def troubles(self) -> list[str]:
        """The regions that this one is not even with; and that bytes are missing, which are fetched behind all else."""
        rows = [row for row in self.ask("region ls")["regions"] if row["state"] != "active" or row["lag_commands"]]
        rows += [row for row in self.ask("health")["codes"] if row["code"] == "DWFS_BYTES_MISSING"]
        return [f"{self.name}: {row}" for row in rows]


@attrs.define(eq=False)
class World:
    """The first region is the home of everything, at first."""

    root: Path
    ocean: Ocean = attrs.field(factory=lambda: Ocean(ROUND_TRIP_S / 2, LOSS))
    regions: list[Region] = attrs.field(factory=list)

    def begin(self, nodes: Sequence[int]) -> None:
        """Make regions of so many nodes, join them, and give each kind of realm a directory."""
        for subnet, (name, count) in enumerate(zip(NAMES, nodes, strict=True), 1):
            switch = Networks(subnet=subnet)
            self.regions.append(Region(name, switch, Cluster(self.root / name, networks=switch)))
            (self.root / name).mkdir()
            switch.begin()
            self.regions[-1].cluster.begin(count, "--region", name)
        self.ocean.begin(region.switch for region in self.regions)
        first, *others = self.regions
        for region in others:
            region.ask("region add", "--token", first.ask("region token create")["token"])
        for region in self.regions:
            region.mounted.mount()
        _make_realms(first)
        self.wait_until_even()

    def wait_until_even(self) -> None:
        """Until every region says that all has crossed."""
        troubles: list[str] = []

        def is_even() -> bool:
            time.sleep(_AGAIN_S)
            troubles[:] = [one for region in self.regions for one in region.troubles()]
            return not troubles

        try:
            wait_until(is_even, "all has crossed", _PATIENCE_S)
        except AssertionError as failure:
            raise AssertionError(f"{failure}: {troubles}") from None

    def end(self) -> list[str]:
        """Take all away; what was wrong."""
        self.ocean.end()
        return [f"{region.name}: {problem}" for region in self.regions for problem in region.cluster.end()]


def _make_realms(home: Region) -> None:
    for realm in (SHARED, OWNED, SAFE):
        (home.mounted.path / realm).mkdir()
    home.ask("geo mode", f"/{SHARED}", "active-active")
    home.ask("geo writes", f"/{OWNED}", "forward")
    home.ask("geo writes", f"/{SAFE}", "forward")
    home.ask("geo level", f"/{SAFE}", "quorum")
    home.ask("geo failover", f"/{SAFE}", "on")
