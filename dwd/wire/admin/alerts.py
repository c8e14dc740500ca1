"""Admin commands for alerts, their rules, silences and receivers."""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from dwd.wire.admin.command import AdminCommand, AuditClass, Delegation, PathKind, Permission, Request, argument, option
from dwd.wire.admin.reports import Report, Seconds, UnixTime

AlertSeverity: TypeAlias = Literal["info", "warning", "critical"]
AlertState: TypeAlias = Literal["firing", "acknowledged", "silenced", "muted", "resolved"]
ReceiverKind: TypeAlias = Literal["webhook", "smtp", "alertmanager"]
WebhookFormat: TypeAlias = Literal["slack", "teams", "google-chat", "pagerduty", "generic"]


class AlertListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd alert ls` and `dwd alert receiver ls`."""


class AlertHistoryRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd alert history`."""

    rule: Annotated[str, option("show only the rules that match this pattern")] = "*"
    limit: Annotated[int, option("the number of alerts to show (default: 50)")] = 50


class AlertAckRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd alert ack`."""

    alert: Annotated[str, argument("the id of an alert, or a rule to acknowledge all of its alerts")]
    comment: Annotated[str, option("a note for other operators")] = ""


class AlertSilenceRequest(Request, frozen=True, kw_only=True, rename={"duration": "for"}):
    """Arguments of `dwd alert silence`."""

    rule: Annotated[str, argument("a rule, or a pattern such as 'DWFS_BRICK_*'")]
    duration: Annotated[str, option("how long the silence lasts, such as 2h")]
    subject: Annotated[str, option("silence only the subjects that match this pattern, such as 'brick 3'")] = "*"
    comment: Annotated[str, option("the reason")] = ""


class AlertUnsilenceRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd alert unsilence`."""

    id: Annotated[str, argument("the id of the silence")]


class AlertRulesRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd alert rules`."""

    prometheus: Annotated[bool, option("print the enabled rules as a Prometheus rules file")] = False


class AlertRuleSetRequest(Request, frozen=True, kw_only=True, rename={"duration": "for"}):
    """Arguments of `dwd alert rule set`, which replace those of an earlier rule of the same name."""

    name: Annotated[str, argument("a name for the rule, or a health code to override its built-in rule")]
    health: Annotated[str, option("the health code to watch")] = ""
    metric: Annotated[str, option("the gauge or counter to watch")] = ""
    label: Annotated[tuple[str, ...], option("select series by NAME=VALUE or NAME!=VALUE")] = ()
    rate: Annotated[str, option("compare a counter's increase per second over this period, such as 1m")] = ""
    when: Annotated[str, option("the comparison and threshold for a metric: '< 10G', '< 10%' or '>= 250ms'")] = ""
    duration: Annotated[str, option("how long the condition must hold (default: 0s)")] = "0s"
    severity: Annotated[AlertSeverity | None, option("the severity (default: the health code's, or warning)")] = None
    remedy: Annotated[str, option("what to do about the alert")] = ""
    disable: Annotated[bool, option("keep the rule, but do not evaluate it")] = False


class _RemoveRequest(Request, frozen=True, kw_only=True):
    name: Annotated[str, argument("its name")]
    dry_run: Annotated[bool, option("show it without removing it")] = False

    @property
    def endangers(self) -> bool:
        """Whether it is really removed."""
        return not self.dry_run


class AlertRuleRemoveRequest(_RemoveRequest, frozen=True, kw_only=True):
    """Arguments of `dwd alert rule rm`."""

    @property
    def risk(self) -> str:
        """The risk, for the confirmation prompt."""
        return "discards the rule's settings"


class ReceiverRemoveRequest(_RemoveRequest, frozen=True, kw_only=True):
    """Arguments of `dwd alert receiver rm`."""

    @property
    def risk(self) -> str:
        """The risk, for the confirmation prompt."""
        return "stops all notices to the receiver, including those that it has not received yet"


class ReceiverAddRequest(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Arguments of `dwd alert receiver add`. The files must exist on every node."""

    name: Annotated[str, argument("a name for the receiver")]
    url: Annotated[str, argument("an https:// or http:// URL, or smtp://, smtps:// or smtp+plain://HOST[:PORT]")]
    alertmanager: Annotated[bool, option("the URL is that of an Alertmanager, not of a webhook")] = False
    format: Annotated[
        str, option("the format of a webhook: slack, teams, google-chat, pagerduty or generic (default: by its URL)")
    ] = ""
    severity: Annotated[AlertSeverity, option("the lowest severity to send (default: warning)")] = "warning"
    rule: Annotated[tuple[str, ...], option("send only the alerts of rules that match this pattern")] = ()
    group_wait: Annotated[str, option("collect changes for this long before sending them (default: 0s)")] = "0s"
    repeat: Annotated[str, option("repeat unacknowledged alerts this often; 0s for never (default: 4h)")] = "4h"
    escalate_after: Annotated[str, option("send only alerts that stay unacknowledged for this long")] = "0s"
    to: Annotated[tuple[str, ...], option("a recipient of mail")] = ()
    sender: Annotated[str, option("the sender of mail (default: the first recipient)")] = ""
    auth_file: Annotated[
        str,
        option(
            "a file with the Authorization header, PagerDuty's routing key or USER:PASSWORD for mail", PathKind.FOLDER
        ),
    ] = ""
    ca_file: Annotated[str, option("the CA of the receiver (default: the system's CAs)", PathKind.FOLDER)] = ""


class AlertTestRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd alert test`."""

    name: Annotated[str, argument("the receiver (default: all)")] = ""


class AlertRow(msgspec.Struct, frozen=True, kw_only=True):
    """One alert. Its id is the same whenever its rule fires for the same subject."""

    id: str
    rule: str
    subject: str
    severity: AlertSeverity
    state: AlertState
    started: UnixTime
    ended: UnixTime | None
    nodes: tuple[int, ...]  # those that observe it
    acknowledged: UnixTime | None
    notified: tuple[str, ...]  # receivers
    summary: str
    remedy: str
    comment: str


class SilenceRow(msgspec.Struct, frozen=True, kw_only=True):
    """One silence."""

    id: str
    rule: str
    subject: str
    until: UnixTime
    comment: str


class AlertsReport(Report, frozen=True, kw_only=True):
    """Alerts, and the silences in effect."""

    alerts: tuple[AlertRow, ...]
    silences: tuple[SilenceRow, ...] = ()


class AlertHistoryReport(Report, frozen=True, kw_only=True):
    """Current and past alerts, newest first."""

    alerts: tuple[AlertRow, ...]


class SilencesReport(Report, frozen=True, kw_only=True):
    """The silence that was created or ended."""

    silences: tuple[SilenceRow, ...]


class AlertRuleRow(msgspec.Struct, frozen=True, kw_only=True):
    """One rule."""

    name: str
    origin: Literal["built-in", "overridden", "custom"]
    enabled: bool
    severity: AlertSeverity
    duration: Seconds
    condition: str


class AlertRulesReport(Report, frozen=True, kw_only=True):
    """Rules. With --prometheus, `document` holds the rules file."""

    rules: tuple[AlertRuleRow, ...]
    document: str | None = None
    dry_run: bool = False


class ReceiverRow(msgspec.Struct, frozen=True, kw_only=True):
    """One receiver."""

    name: str
    kind: ReceiverKind
    format: WebhookFormat | None = None  # of a webhook
    address: str  # without the path and query, which may be secret
    severity: AlertSeverity
    rules: tuple[str, ...]
    to: tuple[str, ...]
    group_wait: Seconds
    repeat: Seconds
    escalate_after: Seconds
    problem: str


class ReceiversReport(Report, frozen=True, kw_only=True):
    """Receivers."""

    receivers: tuple[ReceiverRow, ...]
    dry_run: bool = False


class DeliveryRow(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one test notice."""

    receiver: str
    delivered: bool
    took: Seconds
    problem: str


class AlertTestReport(Report, frozen=True, kw_only=True):
    """The results of `dwd alert test`."""

    deliveries: tuple[DeliveryRow, ...]

    @property
    def clean(self) -> bool:
        """Whether every receiver accepted the notice."""
        return all(row.delivered for row in self.deliveries)


ALERT_LS: Final = AdminCommand(
    "alert ls", "list the cluster's current alerts and silences",
    AlertListRequest, AlertsReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
ALERT_HISTORY: Final = AdminCommand(
    "alert history", "list current and past alerts, newest first",
    AlertHistoryRequest, AlertHistoryReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
ALERT_ACK: Final = AdminCommand(
    "alert ack", "acknowledge an alert, which stops its repetition and escalation",
    AlertAckRequest, AlertsReport, Permission.OPERATE, AuditClass.CHANGE,
)  # fmt: skip
ALERT_SILENCE: Final = AdminCommand(
    "alert silence", "withhold the notices of matching alerts for a time",
    AlertSilenceRequest, SilencesReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
ALERT_UNSILENCE: Final = AdminCommand(
    "alert unsilence", "end a silence early",
    AlertUnsilenceRequest, SilencesReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
ALERT_TEST: Final = AdminCommand(
    "alert test", "send a test notice from this node; exit code 1 if it is not delivered",
    AlertTestRequest, AlertTestReport, Permission.OPERATE, AuditClass.CHANGE,
)  # fmt: skip
ALERT_RULES: Final = AdminCommand(
    "alert rules", "list the alert rules, or export them for Prometheus",
    AlertRulesRequest, AlertRulesReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
RULE_SET: Final = AdminCommand(
    "alert rule set", "add or replace a rule, or override a built-in one",
    AlertRuleSetRequest, AlertRulesReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
RULE_RM: Final = AdminCommand(
    "alert rule rm", "remove a rule, or restore a built-in one",
    AlertRuleRemoveRequest, AlertRulesReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
RECEIVER_ADD: Final = AdminCommand(
    "alert receiver add", "send alerts to a chat service, PagerDuty, a webhook, a mail server or an Alertmanager",
    ReceiverAddRequest, ReceiversReport, Permission.OWN, AuditClass.CHANGE, delegation=Delegation.NEVER,
)  # fmt: skip
RECEIVER_LS: Final = AdminCommand(
    "alert receiver ls", "list the receivers of alerts",
    AlertListRequest, ReceiversReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
RECEIVER_RM: Final = AdminCommand(
    "alert receiver rm", "stop sending alerts to a receiver",
    ReceiverRemoveRequest, ReceiversReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip

COMMANDS: Final = (
    *(ALERT_LS, ALERT_HISTORY, ALERT_ACK, ALERT_SILENCE, ALERT_UNSILENCE, ALERT_TEST),
    *(ALERT_RULES, RULE_SET, RULE_RM, RECEIVER_ADD, RECEIVER_LS, RECEIVER_RM),
)
