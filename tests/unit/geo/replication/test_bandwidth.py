"""How fast bytes go to a region: as both say, by the time of the day; and whom files keep waiting."""

import errno

import pytest
import trio
from trio.testing import MockClock

from dwd.geo.replication.bandwidth import BandwidthLimiter
from dwd.model.ids import VolumeId
from dwd.model.region import RegionAdminState, RegionId
from dwd.model.units import MIB, NS_PER_S
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.outcomes import Refused
from dwd.statemachine.schema.region_commands import CreateRegionGroup, LimitRegion, PutRegion
from tests.unit.statemachine.volume import Volume

ONE, TWO = RegionId(1), RegionId(2)
HOUR_NS = 3600 * NS_PER_S


class Noon:
    """A clock that stands."""

    hour = 12

    def now_ns(self) -> int:
        """On some day."""
        return (24 * 20_000 + self.hour) * HOUR_NS


@pytest.fixture
def volume() -> Volume:
    """Region 1, which knows of region 2."""
    made = Volume()
    made.do(CreateRegionGroup(b"g" * 16, "r1"))
    made.do(PutRegion(TWO, "r2", ("h:1",), VolumeId(b"2" * 16), b"pem", RegionAdminState.ACTIVE))
    return made


@pytest.fixture
def pacing(volume: Volume) -> BandwidthLimiter:
    """Of region 1, at noon."""
    return BandwidthLimiter(volume.state, Noon())


async def seconds_for(pacing: BandwidthLimiter, asked: int, pieces: int) -> float:
    """Send so many MiB of files at once."""
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        for _ in range(pieces):
            nursery.start_soon(lambda: pacing.hold(TWO, asked, MIB, of_files=True))
    return trio.current_time() - began


async def test_the_lower_rate_counts(volume: Volume, pacing: BandwidthLimiter, autojump_clock: MockClock) -> None:
    """Ours, or that of who asks."""
    assert await seconds_for(pacing, 0, 50) == 0
    assert await seconds_for(pacing, 2 * MIB, 50) == pytest.approx(25, rel=0.05)
    volume.do(LimitRegion(TWO, MIB))
    assert pacing.rate(TWO) == MIB
    for asked, seconds in ((0, 50), (2 * MIB, 50), (MIB // 2, 100)):
        assert await seconds_for(pacing, asked, 50) == pytest.approx(seconds, rel=0.05)


def test_the_time_of_the_day_counts(volume: Volume, pacing: BandwidthLimiter) -> None:
    """And a region that is told of anew keeps its limits."""
    volume.do(LimitRegion(TWO, 5 * MIB))
    volume.do(LimitRegion(TWO, MIB, 8 * 60, 18 * 60))
    volume.do(PutRegion(TWO, "west", ("h:2",), VolumeId(b"2" * 16), b"pem", RegionAdminState.ACTIVE))
    assert pacing.rate(TWO) == MIB
    pacing.clock.hour = 18  # type: ignore[attr-defined]
    assert pacing.rate(TWO) == 5 * MIB
    record = region_rows.find_region(volume.state, TWO)
    assert record is not None
    assert record.limits == ((0, 5 * MIB), (480, MIB), (1080, 5 * MIB))


async def test_an_answer_does_not_wait_for_files(
    volume: Volume, pacing: BandwidthLimiter, autojump_clock: MockClock
) -> None:
    """But those that follow pay for it."""
    volume.do(LimitRegion(TWO, MIB))
    async with trio.open_nursery() as nursery:
        for _ in range(30):
            nursery.start_soon(lambda: pacing.hold(TWO, 0, MIB, of_files=True))
        await trio.sleep(3)
        for _ in range(10):
            began = trio.current_time()
            await pacing.hold(TWO, 0, MIB // 2, of_files=False)
            assert trio.current_time() - began == pytest.approx(0.5)
    assert trio.current_time() == pytest.approx(35, rel=0.05)


def test_what_no_limit_can_be(volume: Volume) -> None:
    """For this region itself, one that is not there, or at no time of the day."""
    assert volume.outcome(LimitRegion(ONE, MIB)) == Refused(errno.ENOENT)
    assert volume.outcome(LimitRegion(RegionId(3), MIB)) == Refused(errno.ENOENT)
    for wrong in ((-1, 0, 0), (MIB, 1440, 0), (MIB, 0, -1)):
        assert volume.outcome(LimitRegion(TWO, *wrong)) == Refused(errno.EINVAL)
