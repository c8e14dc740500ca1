"""Weighted fair division of a total, with a minimum and a maximum for each share.

Shares are proportional to the weights wherever the limits allow.
"""

from collections.abc import Sequence
from typing import Final

_ROUNDS: Final = 64  # bisection steps; more than the mantissa bits of a float


def fair_shares(weights: Sequence[float], total: float, least: Sequence[float], most: Sequence[float]) -> list[float]:
    """Return shares that sum to `total`, or as close as the limits allow. Weights must be positive."""
    if not weights:
        return []
    even = total / sum(weights)
    plain = [even * weight for weight in weights]
    if all(low <= share <= high for low, share, high in zip(least, plain, most, strict=True)):
        return plain
    below, above = 0.0, max(high / weight for high, weight in zip(most, weights, strict=True))
    for _ in range(_ROUNDS):
        rate = (below + above) / 2
        if sum(_clamped(rate, weights, least, most)) < total:
            below = rate
        else:
            above = rate
    return _clamped(above, weights, least, most)


def _clamped(rate: float, weights: Sequence[float], least: Sequence[float], most: Sequence[float]) -> list[float]:
    return [min(max(rate * weight, low), high) for weight, low, high in zip(weights, least, most, strict=True)]
