"""The balancer's modes, its strategies and their thresholds."""

from typing import Final, Literal, TypeAlias

import msgspec

Mode: TypeAlias = Literal["manual", "automatic", "intelligent"]
Strategy: TypeAlias = Literal["conservative", "aggressive", "predictive"]

_CONSERVATIVE_NODES_MAX: Final = 10
_PREDICTIVE_NODES_MIN: Final = 100
_NODES_PER_ACTION: Final = 10
_CONCURRENCY_MAX: Final = 32


class Thresholds(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of the planner."""

    hot_percent: float  # a group is hot when its leader uses more of a core than this
    imbalance: float  # a node is hot when its load exceeds the mean by this factor
    observations: int  # load counts only if it lasts for this many observations
    cool_down_s: float  # a group is left alone for this long after an action
    interval_s: float = 60.0  # between observations
    capacity: float = 9000.0  # the writes per second that saturate a group with several replicas
    forecasts: bool = False


_AGGRESSIVE: Final = Thresholds(hot_percent=70.0, imbalance=1.3, observations=2, cool_down_s=180.0)
STRATEGIES: Final[dict[Strategy, Thresholds]] = {
    "conservative": Thresholds(hot_percent=85.0, imbalance=1.45, observations=3, cool_down_s=600.0),
    "aggressive": _AGGRESSIVE,
    "predictive": msgspec.structs.replace(_AGGRESSIVE, forecasts=True),
}


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The operator's choices. They are stored, so fields may only be added."""

    mode: Mode = "intelligent"
    strategy: Strategy | None = None  # None: chosen by the mode
    overrides: dict[str, int | float] = {}  # by field of Thresholds

    def acts(self, nodes: int) -> bool:
        """Return whether plans are carried out without being asked for, in a cluster of this size."""
        if self.mode == "intelligent":
            return nodes > 1 or self.strategy is not None
        return self.mode == "automatic"

    def strategy_for(self, nodes: int) -> Strategy:
        """Return the strategy that makes the plans."""
        if self.strategy is not None:
            return self.strategy
        if self.mode != "intelligent" or nodes <= _CONSERVATIVE_NODES_MAX:
            return "conservative"
        return "aggressive" if nodes < _PREDICTIVE_NODES_MIN else "predictive"

    def thresholds(self, nodes: int) -> Thresholds:
        """Return the strategy's thresholds with the overrides applied."""
        known = {name: value for name, value in self.overrides.items() if name in Thresholds.__struct_fields__}
        return msgspec.structs.replace(STRATEGIES[self.strategy_for(nodes)], **known)


def concurrency(nodes: int) -> int:
    """Return how many actions may run at once."""
    return max(1, min(nodes // _NODES_PER_ACTION, _CONCURRENCY_MAX))
