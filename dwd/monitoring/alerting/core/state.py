"""The alerts, their history and the silences, as every node keeps them.

Copies are combined by merge(), whose result does not depend on their order, so any node may change its own copy.
"""

import hashlib
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from dwd.monitoring.alerting.core.arguments import matches
from dwd.monitoring.alerting.core.receivers import Receiver
from dwd.monitoring.alerting.core.rules import BUILT_IN, RANKS, Rule
from dwd.wire.admin.alerts import AlertRow, AlertSeverity, AlertState, SilenceRow

HISTORY_MAX: Final = 300
SILENCES_MAX: Final = 100


class Alert(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One period during which a rule fires for a subject."""

    rule: str
    subject: str
    started: float
    # These come from the copy that was updated last.
    updated: float
    severity: AlertSeverity
    text: str
    remedy: str = ""
    nodes: tuple[int, ...] = ()
    is_local: bool = False  # only those nodes can tell whether it has ended
    is_muted: bool = False
    # These only grow.
    ended: float = 0.0
    is_duplicate: bool = False  # ended in favor of an earlier alert for the same problem
    acknowledged: float = 0.0
    comment: str = ""
    routed: dict[str, float] = {}  # by receiver id: since when a notice is due
    sent: dict[str, float] = {}  # when the latest firing notice was delivered
    closed: dict[str, float] = {}  # when the resolve notice was delivered

    @property
    def id(self) -> str:
        """The identifier of the problem."""
        return hashlib.sha256(f"{self.rule}\n{self.subject}".encode()).hexdigest()[:10]

    @property
    def key(self) -> str:
        """The identifier of this occurrence."""
        return f"{self.id}-{self.started:.3f}"


class Silence(msgspec.Struct, frozen=True, kw_only=True):
    """A period without notices. One that is ended early is kept until it expires, so that no copy revives it."""

    rule: str
    subject: str
    until: float
    comment: str = ""
    is_ended: bool = False


class State(msgspec.Struct, frozen=True, kw_only=True):
    """Alerts by key and silences by id."""

    alerts: dict[str, Alert] = {}
    silences: dict[str, Silence] = {}

    def firing(self) -> list[Alert]:
        """Return the alerts that have not ended, most severe first."""
        found = (alert for alert in self.alerts.values() if not alert.ended)
        return sorted(found, key=lambda alert: (-RANKS[alert.severity], alert.started, alert.rule, alert.subject))

    def active_silences(self, now: float) -> dict[str, Silence]:
        """Return the silences in effect."""
        return {id_: silence for id_, silence in self.silences.items() if now < silence.until and not silence.is_ended}

    def is_silenced(self, alert: Alert, now: float) -> bool:
        """Return whether a silence covers an alert."""
        silences = self.active_silences(now).values()
        return any(
            matches(silence.rule, alert.rule) and matches(silence.subject, alert.subject) for silence in silences
        )

    def with_alerts(self, alerts: Iterable[Alert]) -> "State":
        """Return the state with these alerts added or replaced."""
        changed = {alert.key: alert for alert in alerts}
        return replace(self, alerts=_pruned(self.alerts | changed)) if changed else self


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The replicated configuration, by name."""

    rules: dict[str, Rule] = {}
    receivers: dict[str, Receiver] = {}

    def all_rules(self) -> dict[str, Rule]:
        """Return the built-in rules and the operator's."""
        return BUILT_IN | self.rules


class Saved(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a node's state file."""

    state: State = State()
    settings: Settings = Settings()


def digest(state: State) -> str:
    """Return a value that is equal for equal states."""
    return hashlib.sha256(msgspec.json.encode(state, order="sorted")).hexdigest()


def merge(ours: State, theirs: State, now: float) -> State:
    """Combine two copies, and drop expired silences and the oldest history."""
    alerts = ours.alerts | {key: combined(ours.alerts.get(key, alert), alert) for key, alert in theirs.alerts.items()}
    silences = ours.silences | {
        id_: silence for id_, silence in theirs.silences.items() if silence.is_ended or id_ not in ours.silences
    }
    return State(
        alerts=_pruned(alerts), silences={id_: silence for id_, silence in silences.items() if now < silence.until}
    )


def changes(before: State, after: State) -> State:
    """Return the part of `after` that a copy equal to `before` needs to merge."""
    return State(
        alerts={key: alert for key, alert in after.alerts.items() if before.alerts.get(key) != alert},
        silences={id_: silence for id_, silence in after.silences.items() if before.silences.get(id_) != silence},
    )


def combined(alert: Alert, other: Alert) -> Alert:
    """Combine two records of the same problem."""
    if alert == other:
        return alert
    acknowledged, comment = max((alert.acknowledged, alert.comment), (other.acknowledged, other.comment))
    return replace(
        max(
            alert,
            other,
            key=lambda record: (
                record.updated,
                record.text,
                record.remedy,
                record.severity,
                record.nodes,
                record.is_local,
                record.is_muted,
            ),
        ),
        started=min(alert.started, other.started),
        ended=max(alert.ended, other.ended),
        is_duplicate=alert.is_duplicate or other.is_duplicate,
        acknowledged=acknowledged,
        comment=comment,
        routed=_latest(alert.routed, other.routed),
        sent=_latest(alert.sent, other.sent),
        closed=_latest(alert.closed, other.closed),
    )


def _latest(first: Mapping[str, float], second: Mapping[str, float]) -> dict[str, float]:
    return {key: max(first.get(key, 0.0), second.get(key, 0.0)) for key in first.keys() | second.keys()}


def _pruned(alerts: dict[str, Alert]) -> dict[str, Alert]:
    ended = sorted((alert.ended, key) for key, alert in alerts.items() if alert.ended)
    dropped = {key for _, key in ended[:-HISTORY_MAX]}
    return {key: alert for key, alert in alerts.items() if key not in dropped}


def alert_row(alert: Alert, state: State, settings: Settings, now: float) -> AlertRow:
    """Describe an alert."""
    return AlertRow(
        id=alert.id,
        rule=alert.rule,
        subject=alert.subject,
        severity=alert.severity,
        state=_alert_state(alert, state, now),
        started=int(alert.started),
        ended=int(alert.ended) or None,
        nodes=alert.nodes,
        acknowledged=int(alert.acknowledged) or None,
        notified=tuple(
            name for name, receiver in settings.receivers.items() if receiver.id in alert.sent | alert.closed
        ),
        summary=alert.text,
        remedy=alert.remedy,
        comment=alert.comment,
    )


def silence_row(id_: str, silence: Silence) -> SilenceRow:
    """Describe a silence."""
    return SilenceRow(
        id=id_, rule=silence.rule, subject=silence.subject, until=int(silence.until), comment=silence.comment
    )


def _alert_state(alert: Alert, state: State, now: float) -> AlertState:
    if alert.ended:
        return "resolved"
    if state.is_silenced(alert, now):
        return "silenced"
    return "muted" if alert.is_muted else "acknowledged" if alert.acknowledged else "firing"
