"""Policy for prefetching a small file when it is opened.

Many opens cause no read request: the program only wants a descriptor, or the kernel has the pages. Each prefetch
therefore spends a credit, earned by reads that needed the daemon. After the first few, wasted prefetches never
outnumber useful reads.
"""

from typing import Final

CREDIT_MAX: Final = 8  # consecutive opens that may prefetch without a read
_EARNED: Final = 2  # one for the prefetch that the read needed, one for a wasted prefetch


class PrefetchCredit:
    """The prefetch credit shared by all small files of a mount."""

    def __init__(self) -> None:
        self._credit = CREDIT_MAX

    def needed(self) -> None:
        """Record that a read of a small file needed the daemon, whether or not it was prefetched."""
        self._credit = min(CREDIT_MAX, self._credit + _EARNED)

    def spend(self) -> bool:
        """Spend a credit, if there is one; return whether to prefetch at this open."""
        if not self._credit:
            return False
        self._credit -= 1
        return True
