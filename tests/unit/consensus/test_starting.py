"""What a member of a group of several assumes of the time before its start."""

from dwd.host.wall_clock import BootClock
from tests.unit.fixtures.ensemble import Ensemble


async def test_a_restart_of_one_of_several_forgets_no_lease(ensemble: Ensemble) -> None:
    """It may have taken an entry just before: were it elected at once, it would have to wait for that."""
    await ensemble.make(3)
    await ensemble.kill(3)
    ensemble.isolate(3)
    before_ns = BootClock().now_ns()
    clock = (await ensemble.start(3)).running._node._member._clock
    assert clock._took_at >= before_ns
