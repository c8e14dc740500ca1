"""The record of faults, which decides whether a failed call breaks a promise.

A call may fail only if a fault concerns its own mount or is more than its deployment tolerates. Two faults at once
count as too many.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tests.system_simulation.history import HISTORY
from tests.system_simulation.machine.scheduler import now
from tests.system_simulation.mounts import Mount
from tests.system_simulation.nodes import Node

RECOVERY_S = 20.0  # after a fault, for elections, reconnections and probes
_AFTERMATH_S = 45.0  # a call that has waited during a fault reports its failure this much later


@dataclass
class Disturbance:
    text: str
    began: float
    excuses: Callable[[Mount], bool]
    stops: Node | None
    is_fault: bool
    ended: float = math.inf

    def overlaps(self, other: "Disturbance") -> bool:
        return self is not other and self.began < other.ended + RECOVERY_S and other.began < self.ended + RECOVERY_S


class Disturbances:
    def __init__(self) -> None:
        self._all: list[Disturbance] = []

    @contextmanager
    def during(
        self,
        text: str,
        excuses: Callable[[Mount], bool] = lambda _: False,
        stops: Node | None = None,
        *,
        is_fault: bool = True,
    ) -> Iterator[None]:
        self._all.append(disturbance := Disturbance(text, now(), excuses, stops, is_fault))
        HISTORY.note(f"BEGIN {text}", source="fault" if is_fault else "operator")
        try:
            yield
        finally:
            disturbance.ended = now()
            HISTORY.note(f"END {text}", source="fault" if is_fault else "operator")

    def excuse(self, mount: Mount, began: float) -> bool:
        """Return whether an operation that began at this time may have failed."""
        recent = [found for found in self._all if began <= found.ended + _AFTERMATH_S]
        faults = [found for found in self._all if found.is_fault]
        return any(found.excuses(mount) or (found.is_fault and any(map(found.overlaps, faults))) for found in recent)

    def may_stop(self, node: Node) -> bool:
        return any(found.stops is node and now() < found.ended + RECOVERY_S for found in self._all)

    def faults_since(self, time: float) -> int:
        return sum(found.is_fault and found.ended + RECOVERY_S > time for found in self._all)
