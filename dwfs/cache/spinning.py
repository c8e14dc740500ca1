"""Whether looking again at once is worth it: a decision from what the last looks found.

A look that finds a request within the spin saves parking in trio and waking up; one that finds nothing
wastes the spin. Spinning stops after some misses in a row, and starts again when requests come
close together.

A wait begins busily and goes on asleep. On a machine with other work the program that is to bring the next request
needs the core that we are busy on: where being busy has found nothing for some waits, it is left out for many.
"""

from typing import Final

import attrs

MISSES_MAX: Final = 4  # in a row; a program that thinks between its calls is not worth a core
GAP_S_MAX: Final = 0.002  # requests further apart than this do not come in a burst
BURST_LEAST: Final = 4  # requests that close together
LATE_MAX: Final = 8  # waits in a row that were busy in vain, and then found something asleep
QUIET_WAITS: Final = 256  # are then asleep from the start


@attrs.define
class SpinPolicy:
    """What one kind of wait has learnt."""

    misses: int = 0
    burst: int = 0
    last: float = float("-inf")
    late: int = 0
    quiet: int = 0  # waits to come
    is_busy: bool = False  # the wait in hand began so

    def begin(self) -> bool:
        """Whether to begin the next wait busily."""
        self.is_busy = not self.quiet
        self.quiet -= not self.is_busy
        return self.is_busy

    def found_busily(self) -> None:
        """That was worth it."""
        self.late = 0

    def found_asleep(self) -> None:
        """Sleeping found something; whether being busy had found nothing before counts."""
        self.late += self.is_busy
        if self.late >= LATE_MAX:
            self.late, self.quiet = 0, QUIET_WAITS

    @property
    def spins(self) -> bool:
        """Whether to spin now."""
        return self.misses < MISSES_MAX

    def hit(self, now: float) -> None:
        """The spin found something."""
        self.misses = 0
        self.last = now

    def missed(self) -> None:
        """The spin found nothing."""
        self.misses += 1

    def parked(self, now: float) -> None:
        """Something came after parking, without or after a spin."""
        self.came_after(now - self.last)
        self.last = now

    def came_after(self, seconds: float) -> None:
        """Something that was parked for came so long after what went before it."""
        self.burst = self.burst + 1 if seconds < GAP_S_MAX else 0
        if self.burst >= BURST_LEAST:
            self.misses = 0
            self.burst = 0
