"""The burn-rate conditions, which the daemon and the bundled Prometheus rules both evaluate."""

from typing import Final

import attrs

OBJECTIVES: Final = ("availability", "latency")
PERIOD: Final = "30d"  # the window of the error budget
WINDOWS_S: Final = {
    "5m": 300,
    "30m": 1800,
    "1h": 3600,
    "2h": 7200,
    "6h": 21_600,
    "1d": 86_400,
    "3d": 3 * 86_400,
    PERIOD: 30 * 86_400,
}
BUDGET_LOW: Final = 0.75  # the share spent above which the budget is low


@attrs.frozen
class BurnCondition:
    """Holds while the burn rate exceeds `factor` in both windows. The short one ends it soon after recovery."""

    long: str
    short: str
    factor: float
    is_critical: bool


CONDITIONS: Final = (
    BurnCondition("1h", "5m", 14.4, is_critical=True),
    BurnCondition("6h", "30m", 6, is_critical=True),
    BurnCondition("1d", "2h", 3, is_critical=False),
    BurnCondition("3d", "6h", 1, is_critical=False),
)
