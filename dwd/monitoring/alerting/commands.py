"""The commands that show alerts, acknowledge them and silence them. They work without a quorum."""

import secrets

import attrs
from msgspec.structs import replace

from dwd.model.errors import BadConfig, Refusal, StoreFailed
from dwd.model.quantities import parse_duration
from dwd.monitoring.alerting.core.arguments import check_known, check_pattern, check_text, matches
from dwd.monitoring.alerting.core.state import SILENCES_MAX, Silence, State, alert_row, silence_row
from dwd.monitoring.alerting.engine import Engine
from dwd.monitoring.alerting.replica import Replica
from dwd.wire.admin import alerts as wire

_HINT = "`dwd alert ls` lists them"


@attrs.frozen
class AlertCommands:
    """The commands on this node's copy of the alert state."""

    _replica: Replica
    _engine: Engine

    def current(self) -> wire.AlertsReport:
        """Return the cluster's alerts, most severe first, and its silences, without waiting."""
        state, now = self._replica.state, self._replica.now()
        return wire.AlertsReport(
            alerts=tuple(alert_row(alert, state, self._replica.settings, now) for alert in state.firing()),
            silences=tuple(silence_row(*item) for item in state.active_silences(now).items()),
        )

    async def list_alerts(self, _: wire.AlertListRequest) -> wire.AlertsReport:
        """Return the current alerts and silences."""
        return self.current()

    async def history(self, request: wire.AlertHistoryRequest) -> wire.AlertHistoryReport:
        """Return the newest alerts."""
        if request.limit < 1:
            raise BadConfig("--limit must be at least 1")
        state, now = self._replica.state, self._replica.now()
        found = (
            alert for alert in state.alerts.values() if not alert.is_duplicate and matches(request.rule, alert.rule)
        )
        newest = sorted(found, key=lambda alert: -alert.started)[: request.limit]
        return wire.AlertHistoryReport(
            alerts=tuple(alert_row(alert, state, self._replica.settings, now) for alert in newest)
        )

    async def acknowledge(self, request: wire.AlertAckRequest) -> wire.AlertsReport:
        """Acknowledge an alert, or those of a rule."""
        check_text(request.comment, "--reason")
        firing, now = self._replica.state.firing(), self._replica.now()
        check_known(
            request.alert, {name for alert in firing for name in (alert.id, alert.rule)}, "current alert", _HINT
        )
        chosen = (alert for alert in firing if request.alert in {alert.id, alert.rule})
        await self._apply(
            State().with_alerts(replace(alert, acknowledged=now, comment=request.comment) for alert in chosen)
        )
        return wire.AlertsReport(
            alerts=tuple(row for row in self.current().alerts if request.alert in {row.id, row.rule})
        )

    async def silence(self, request: wire.AlertSilenceRequest) -> wire.SilencesReport:
        """Add a silence."""
        check_pattern(request.rule, self._engine.settings.current().all_rules())
        check_text(request.subject, "--subject")
        check_text(request.comment, "--reason")
        now = self._replica.now()
        if sum(now < silence.until for silence in self._replica.state.silences.values()) >= SILENCES_MAX:
            raise Refusal(f"{SILENCES_MAX} silences have not reached their expiry time, which is the limit")
        id_, until = secrets.token_hex(4), now + parse_duration(request.duration)
        silence = Silence(rule=request.rule, subject=request.subject, until=until, comment=request.comment)
        await self._apply(State(silences={id_: silence}))
        return wire.SilencesReport(silences=(silence_row(id_, silence),))

    async def unsilence(self, request: wire.AlertUnsilenceRequest) -> wire.SilencesReport:
        """End a silence."""
        now = self._replica.now()
        silences = self._replica.state.active_silences(now)
        check_known(request.id, silences, "silence", _HINT)
        await self._apply(State(silences={request.id: replace(silences[request.id], is_ended=True)}))
        return wire.SilencesReport(silences=(silence_row(request.id, replace(silences[request.id], until=now)),))

    async def _apply(self, change: State) -> None:
        self._replica.merge(change)
        await self._engine.peers.publish()
        await self._replica.save()
        self._engine.wake()
        if self._replica.problem:
            raise StoreFailed(f"the change is in effect, but may not survive a restart: {self._replica.problem}")
