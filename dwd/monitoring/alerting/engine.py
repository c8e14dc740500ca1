"""The periodic evaluation of the rules.

One node evaluates for the whole cluster: the leader or, without one, the reachable node with the lowest id.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import attrs
import trio

from dwd.monitoring.alerting.core.conditions import Observation
from dwd.monitoring.alerting.core.evaluator import Evaluator
from dwd.monitoring.alerting.core.routing import route
from dwd.monitoring.alerting.dispatcher import Dispatcher
from dwd.monitoring.alerting.observer import Observer
from dwd.monitoring.alerting.peers import ObserveReport, Peers
from dwd.monitoring.alerting.replica import Replica
from dwd.monitoring.alerting.settings import AlertSettings
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Wakeup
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
    _woken: Wakeup = attrs.field(factory=Wakeup, init=False)
    _unpublished: Wakeup = attrs.field(factory=Wakeup, init=False)

    def wake(self) -> None:
        """Evaluate now, because the settings or silences have changed."""
        self._woken.set()

    async def run(self) -> None:
        """Evaluate on each tick, from the start of the node."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.replica.run)
            nursery.start_soon(run_loop, "alert-publish", self._publish)
            if self.peers.others():  # their links and bricks are not yet known
                await trio.sleep(PERIOD_S)
            self.peers.warmed_up.set()
            await run_loop("alert-evaluation", partial(self._evaluate_when_due, nursery))

    async def _evaluate_when_due(self, nursery: trio.Nursery) -> None:
        await self._woken.wait_for_tick(PERIOD_S)
        if not self.peers.abstains() and await self._evaluate():
            self.dispatcher.dispatch(nursery, self._changed)
        else:
            self._evaluator = None
            self.dispatcher.stand_down()

    async def _evaluate(self) -> bool:
        """Update the alerts and return True, unless that is the job of another node."""
        settings = self.settings.current()
        if not self.observer.is_leader() and self.knows_leader():
            return False
        enabled = [rule for rule in settings.rules.values() if rule.enabled]
        metrics = sorted({name for rule in enabled for name in (rule.metric, rule.total) if name})
        reports = await self.peers.poll(metrics)
        own = self.observer.observe(metrics)
        for report in reports:
            if report.state is not None:
                self.replica.merge(report.state)
        if reports:
            self._changed()  # a node may have missed an earlier change
        if not _is_in_charge(own, reports):
            return False
        seen, now = [own, *(report.observation for report in reports if report.is_settled)], self.replica.now()
        silent = set[int](self.peers.others()) - {observation.node for observation in seen}
        self._evaluator = self._evaluator or Evaluator()
        state = self._evaluator.step(self.replica.state, settings.all_rules(), seen, silent, now)
        if self.replica.update(route(state, settings.receivers, now)):
            self._changed()
        return True

    def _changed(self) -> None:
        self._unpublished.set()

    async def _publish(self) -> None:
        await self._unpublished.wait()
        await self.peers.publish()


def _is_in_charge(own: Observation, reports: Sequence[ObserveReport]) -> bool:
    def lacks_leader(observation: Observation) -> bool:
        return any(finding.code == NO_LEADER.name for finding in observation.findings)

    rivals = (report.observation for report in reports if not report.is_witness)
    return own.leads or (
        lacks_leader(own)
        and not any(
            observation.leads or (observation.node < own.node and lacks_leader(observation)) for observation in rivals
        )
    )
