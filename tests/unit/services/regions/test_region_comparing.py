"""Regions compare what they show: what differs though both have the same changes is found, and copied anew."""

from collections.abc import Callable
from typing import cast

import attrs
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.geo.lagging import Staleness
from dwd.model.region import ROOT_REALM, RegionId
from dwd.namespace import comparing, keys, records
from dwd.namespace.state import State
from dwd.ports import RegionCalls
from dwd.services.metadata.snapshots import Beat, Snapshots
from dwd.services.regions.region_comparing import Comparing
from dwd.services.regions.region_pulling import Progress
from dwd.wire.region_messages import AskDigests, RealmDigests
from tests.unit.namespace import merging_sites
from tests.unit.namespace.sites import Site, enter, found, ship, sync


@attrs.frozen
class _Still:
    """Snapshots of a state that nobody changes meanwhile."""

    state: State

    async def ask(self, question: Callable[[State, Beat], object]) -> object:
        return question(self.state, lambda _: None)


class _Pair:
    """A home, a region that compares itself with it, and the calls between them."""

    def __init__(self) -> None:
        self.home = found()
        self.away = enter("two", [self.home])
        sync(self.home, self.away)
        self.progress = Progress(Staleness(0.0))

    def _of(self, site: Site) -> Comparing:
        parts = (cast("Snapshots", _Still(site.state)), cast("RegionCalls", self))
        return Comparing(site.state, *parts, lambda: {self.home.region: self.progress}, self._copy_anew)

    def _copy_anew(self, _: RegionId) -> None:
        sync(self.home, self.away, anew=True)

    async def ask(self, _: RegionId, request: AskDigests, __: float) -> tuple[RealmDigests, bytes]:
        return await self._of(self.home).answer(self.away.region, request), b""

    async def run(self, seconds: float) -> None:
        with trio.move_on_after(seconds):
            await self._of(self.away).run()


async def test_what_differs_in_silence_is_found_and_mended(autojump_clock: MockClock) -> None:
    """Within the hour; a region that only lags does not differ."""
    pair = _Pair()
    number = pair.home.make(b"f").number
    await pair.run(60)
    assert not pair.progress.differing
    ship(pair.home, pair.away)
    await pair.run(60)
    assert pair.progress.compared is not None
    pair.away.store.put(keys.inode(number), records.INODE.encode(replace(pair.away.inode(number), uid=666)))
    pair.away.restart()
    await pair.run(3000)
    assert pair.away.view() != pair.home.view()
    await pair.run(600)
    assert set(pair.progress.differing) == {ROOT_REALM}
    assert pair.away.view() == pair.home.view()
    await pair.run(3600)
    assert not pair.progress.differing


def test_where_all_write_every_region_counts() -> None:
    """Two are even when they have the same of each other, and of every third."""
    eu, us, _ = three = merging_sites.sites(3)
    for maker, hearer in ((0, 2), (1, 2), (2, 0), (2, 1)):
        merging_sites.make(three[maker], b"%d %d" % (maker, hearer), 1)
        three[hearer].fetch(three[maker], 1)
        assert not comparing.is_even(eu.state, us.number, comparing.position(us.state))
        merging_sites.exchange(three, 1)
        assert comparing.is_even(eu.state, us.number, comparing.position(us.state))
