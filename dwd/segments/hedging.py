"""Hedged reads: when to stop waiting for a brick and reconstruct its data from the other shards.

The threshold is derived from the median brick's latency, so a slow brick cannot raise its own limit. Hedges are limited
to a fraction of the reads that waited for a disk, so they cannot double the load when all disks are slow.
"""

from collections import deque
from statistics import median_low
from typing import Final

import attrs

from dwd.model.ids import BrickId

_SAMPLES: Final = 64  # recent reads kept per brick
_RECKON_EVERY: Final = 8  # samples between recalculations
_PERCENTILE: Final = 0.95
_FACTOR: Final = 3.0
_BOUND_S_MIN: Final = 0.02  # shorter delays are noise from threads and disk queues
_BOUND_S_MAX: Final = 1.0
_BOUND_S_FIRST: Final = 0.1  # used until there are samples
_HEDGE_SHARE: Final = 0.1  # fraction of the reads that waited for a disk
_HEDGES_SAVED_MAX: Final = 32.0


@attrs.define(eq=False)
class _Samples:
    latest: deque[float] = attrs.Factory(lambda: deque(maxlen=_SAMPLES))
    count: int = 0
    percentile: float | None = None

    def add(self, seconds: float) -> bool:
        self.latest.append(seconds)
        self.count += 1
        if self.count % _RECKON_EVERY:
            return False
        self.percentile = sorted(self.latest)[int(len(self.latest) * _PERCENTILE)]
        return True


class HedgePolicy:
    """The hedging threshold and budget, updated by every read that waited for a disk."""

    def __init__(self) -> None:
        self._samples: dict[BrickId, _Samples] = {}
        self._saved = _HEDGES_SAVED_MAX
        self.bound_s = _BOUND_S_FIRST

    def note(self, brick: BrickId, seconds: float) -> None:
        """Record how long a read took until it completed or was abandoned."""
        self._saved = min(_HEDGES_SAVED_MAX, self._saved + _HEDGE_SHARE)
        if self._samples.setdefault(brick, _Samples()).add(seconds):
            known = [samples.percentile for samples in self._samples.values() if samples.percentile is not None]
            self.bound_s = max(_BOUND_S_MIN, min(_BOUND_S_MAX, _FACTOR * median_low(known)))

    def take(self) -> bool:
        """Take one hedge from the budget and return whether one was available."""
        allowed = self._saved >= 1
        self._saved -= allowed
        return allowed
