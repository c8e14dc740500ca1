"""Admin commands for balancing the metadata load."""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from dwd.model.quantities import Unit
from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request, Routing, argument, option
from dwd.wire.admin.reports import Report, Seconds, UnixTime

ActionOutcome: TypeAlias = Literal["running", "done", "failed", "interrupted"]


class BalanceModeRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd balance mode`."""

    mode: Annotated[
        Literal["manual", "automatic", "intelligent"] | None,
        argument("manual, automatic, or intelligent to choose by cluster size (default: show the settings)"),
    ] = None
    strategy: Annotated[
        Literal["conservative", "aggressive", "predictive", "default"] | None,
        option("use this strategy at any cluster size"),
    ] = None
    hot_percent: Annotated[float | None, option("split a group that uses more than this share of a core")] = None
    imbalance: Annotated[float | None, option("relieve a node with more than this many times the mean load")] = None
    capacity: Annotated[float | None, option("the writes per second that saturate a replicated group")] = None
    observations: Annotated[int | None, option("act only on load that lasts for this many observations")] = None
    interval: Annotated[float | None, option("seconds between observations", unit=Unit.SECONDS)] = None
    cool_down: Annotated[float | None, option("seconds between actions on one group", unit=Unit.SECONDS)] = None
    reset: Annotated[bool, option("remove all earlier overrides, including that of the strategy")] = False


class BalanceModeReport(Report, frozen=True, kw_only=True):
    """The mode, and the strategy and thresholds in effect."""

    mode: str
    automatic: bool  # plans are carried out without `--apply`
    strategy: str
    nodes: int
    hot_percent: float
    imbalance: float
    capacity: float
    observations: int
    interval: Seconds
    cool_down: Seconds
    overridden: tuple[str, ...]
    note: str


class BalancePlanRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd balance plan`."""

    apply: Annotated[bool, option("start the planned actions; `dwd balance history` shows their outcomes")] = False


class PlannedAction(msgspec.Struct, frozen=True, kw_only=True):
    """One step of a plan."""

    kind: str
    group: int
    action: str
    reason: str


class BalancePlanReport(Report, frozen=True, kw_only=True):
    """What the balancer would do now."""

    strategy: str
    observed: UnixTime | None = None
    busiest_group_percent: int | None = None
    busiest_node_over_mean: float | None = None
    actions: tuple[PlannedAction, ...] = ()
    unrelieved: tuple[str, ...] = ()  # the hot groups without an action, and why
    started: bool = False
    note: str


class BalanceHistoryRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd balance history`."""

    limit: Annotated[int, option("show this many of the latest actions (default: 20)")] = 20


class PastAction(msgspec.Struct, frozen=True, kw_only=True):
    """An action that the balancer has started."""

    time: UnixTime
    kind: str
    group: int
    action: str
    by: Literal["balancer", "operator"]
    outcome: ActionOutcome
    seconds: Seconds | None
    reason: str
    problem: str


class BalanceHistoryReport(Report, frozen=True, kw_only=True):
    """The latest actions, oldest first."""

    actions: tuple[PastAction, ...]
    note: str


BALANCE_MODE: Final = AdminCommand(
    "balance mode", "show or set how the metadata load is balanced across groups and nodes",
    BalanceModeRequest, BalanceModeReport, Permission.OWN, AuditClass.CHANGE, routing=Routing.LEADER_WITH_RETRY,
)  # fmt: skip
BALANCE_PLAN: Final = AdminCommand(
    "balance plan", "show which leaders, replicas and partitions the balancer would move now, and why",
    BalancePlanRequest, BalancePlanReport, Permission.OWN, AuditClass.CHANGE, routing=Routing.LEADER,
)  # fmt: skip
BALANCE_HISTORY: Final = AdminCommand(
    "balance history", "list the balancer's actions with their reasons and outcomes",
    BalanceHistoryRequest, BalanceHistoryReport, Permission.OBSERVE, AuditClass.NONE, routing=Routing.LEADER_WITH_RETRY,
)  # fmt: skip
COMMANDS: Final = (BALANCE_MODE, BALANCE_PLAN, BALANCE_HISTORY)
