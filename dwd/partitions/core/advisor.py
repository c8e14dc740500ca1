"""The balancer's decisions over time, shared by the daemon and the simulation."""

from collections.abc import Callable

from dwd.partitions.core.cool_down import CoolDown
from dwd.partitions.core.forecast import SLOT_S, Rates, Recorder, Slot, forecast
from dwd.partitions.core.load import ClusterLoad
from dwd.partitions.core.planner import Plan, plan
from dwd.partitions.core.recent_load import RecentLoad
from dwd.partitions.core.strategy import Thresholds


class Advisor:
    """Turns a series of observations into plans and history records. Times are seconds since 1970."""

    def __init__(self, find: Callable[[int], Slot | None]) -> None:
        """Initialize the advisor. `find` reads the stored history, as for `forecast`."""
        self.recent, self.cool_down = RecentLoad(), CoolDown()
        self._find, self._recorder = find, Recorder()
        self._expected: tuple[int, Rates] | None = None  # with the number of the slot in which it was computed

    def observe(self, now: float, load: ClusterLoad, thresholds: Thresholds) -> tuple[Plan, Slot | None]:
        """Add an observation. Return the plan, and a record to store if one is complete."""
        self.recent.add(load, thresholds.observations)
        sustained = self.recent.sustained(load)
        return self._plan(now, sustained, thresholds), self._recorder.add(now, sustained)

    def plan(self, now: float, load: ClusterLoad, thresholds: Thresholds) -> Plan:
        """Return the plan for the placement in `load` and the rates of the earlier observations."""
        return self._plan(now, self.recent.sustained(load), thresholds)

    def _plan(self, now: float, load: ClusterLoad, thresholds: Thresholds) -> Plan:
        cooling = self.cool_down.cooling(load, now, thresholds.cool_down_s)
        if not thresholds.forecasts:
            return plan(load, thresholds, cooling)
        if self._expected is None or self._expected[0] != now // SLOT_S:
            self._expected = int(now // SLOT_S), forecast(now, self._find)
        return plan(load, thresholds, cooling, self._expected[1])
