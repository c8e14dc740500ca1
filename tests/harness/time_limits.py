"""Limits on real time. The default run only detects hangs, so that it passes on a slow or busy machine."""

from typing import Final

from tests.harness.sizes import size

HANG_S: Final = 60.0  # the timeout of a wait that only guards against a hang


def time_limit(seconds: float) -> float:
    """Return the limit to enforce on real or CPU time: `seconds` in a long run, and HANG_S more otherwise."""
    return size(seconds + HANG_S, seconds)
