"""Whether the bytes of a small file are worth asking for when it is opened.

Many opens read nothing that comes to us: the program wants only a descriptor, or the kernel has the pages. So each
asking is paid for by reads that needed the daemon, and beyond the first few no more is wasted than was read.
"""

from typing import Final

CREDIT_MAX: Final = 8  # so many opens in a row may read nothing
_EARNED: Final = 2  # one for the asking that a read needed, one for an asking in vain


class FirstReads:
    """Of all small files of a mount."""

    def __init__(self) -> None:
        self._credit = CREDIT_MAX

    def needed(self) -> None:
        """A read of a small file needed the daemon, whether or not that had been asked before."""
        self._credit = min(CREDIT_MAX, self._credit + _EARNED)

    def spend(self) -> bool:
        """Whether to ask at this open."""
        if not self._credit:
            return False
        self._credit -= 1
        return True
