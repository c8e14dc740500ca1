"""The periodic evaluation of the rules.

One node evaluates for the whole cluster: the leader or, without one, the reachable node with the lowest id.
"""

from collections.abc import Callable, Sequence
from typing import Final

import attrs
import trio

from dwd.alerting.core.conditions import Observation
from dwd.alerting.core.evaluator import Evaluator
from dwd.alerting.core.routing import route
from dwd.alerting.dispatcher import Dispatcher
from dwd.alerting.observer import Observer
from dwd.alerting.peers import ObserveReport, Peers
from dwd.alerting.replica import Replica
from dwd.alerting.settings import AlertSettings
from dwd.runtime.aligned_ticks import until_next_beat
from dwd.wire.health import NO_LEADER

PERIOD_S: Final = 5.0


@attrs.define(kw_only=True, eq=False)
class Engine:
    """The alerting task of one node."""

    settings: AlertSettings
    replica: Replica
    observer: Observer
    peers: Peers
    dispatcher: Dispatcher
    knows_leader: Callable[[], bool]
    _evaluator: Evaluator | None = attrs.field(default=None, init=False)
    _woken: trio.Event = attrs.field(factory=trio.Event, init=False)
    _unpublished: trio.Event = attrs.field(factory=trio.Event, init=False)

    def wake(self) -> None:
        """Evaluate now, because the settings or silences have changed."""
        self._woken.set()

    async def run(self) -> None:
        """Evaluate on each beat, from the start of the node."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.replica.run)
            nursery.start_soon(self._publish)
            if self.peers.others():  # their links and bricks are not yet known
                await trio.sleep(PERIOD_S)
            self.peers.settled.set()
            while True:
                with until_next_beat(PERIOD_S):
                    await self._woken.wait()
                self._woken = trio.Event()
                if not self.peers.is_witness() and await self._evaluate():
                    self.dispatcher.dispatch(nursery, self._changed)
                else:
                    self._evaluator = None
                    self.dispatcher.stand_down()

    async def _evaluate(self) -> bool:
        """Update the alerts and return True, unless that is the job of another node."""
        settings = self.settings.current()
        if not self.observer.leads() and self.knows_leader():
            return False
        metrics = sorted({rule.metric for rule in settings.rules.values() if rule.metric and rule.enabled})
        reports = await self.peers.poll(metrics)
        own = self.observer.observe(metrics)
        for report in reports:
            if report.state is not None:
                self.replica.merge(report.state)
                self._changed()
        if not _is_in_charge(own, reports):
            return False
        seen, now = [own, *(report.observation for report in reports if report.is_settled)], self.replica.now()
        silent = set[int](self.peers.others()) - {one.node for one in seen}
        self._evaluator = self._evaluator or Evaluator()
        state = self._evaluator.step(self.replica.state, settings.all_rules(), seen, silent, now)
        if self.replica.update(route(state, settings.receivers, now)):
            self._changed()
        return True

    def _changed(self) -> None:
        self._unpublished.set()

    async def _publish(self) -> None:
        while True:
            await self._unpublished.wait()
            self._unpublished = trio.Event()
            await self.peers.publish()


def _is_in_charge(own: Observation, reports: Sequence[ObserveReport]) -> bool:
    def lacks_leader(observation: Observation) -> bool:
        return any(finding.code == NO_LEADER.name for finding in observation.findings)

    rivals = (report.observation for report in reports if not report.is_witness)
    return own.leads or (
        lacks_leader(own) and not any(one.leads or (one.node < own.node and lacks_leader(one)) for one in rivals)
    )
