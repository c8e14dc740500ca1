"""How fresh the state must be before a read is answered from it (DESIGN D10): per volume, or per directory.

A node that is alone always is. STRONG: the leader's lease, or one round to its peers for all who ask at once. QUORUM:
that round, whatever the clocks say. LOCAL: this node's state, which is never older than what a mount here has seen,
if it is known to have all that was acknowledged some seconds ago. EVENTUAL: this node's state.

That a leader is heard says nothing of how far this node lags. So LOCAL reads have that asked now and then, as a STRONG
one does, and do not wait for the answer while the last one is good; while nobody reads nothing is asked.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

import trio

from dwd.model.cluster import ReadLevel
from dwd.model.errors import Overloaded
from dwd.model.ids import InodeNumber
from dwd.namespace.read_levels import effective
from dwd.namespace.state import State

_AGE_S_MAX: Final = 10.0  # of what the state is known to have all of: then LOCAL is asked for as STRONG is
_RENEWAL_S: Final = 1.0  # so most of that time is left when a leader is lost


class Standing(Protocol):
    """What is known of the group."""

    @property
    def alone(self) -> bool:
        """This node is the only member."""


class Reads(Protocol):
    """The reads of Consensus."""

    def when_fresh(self, done: Callable[[], None], failed: Callable[[], None], *, lease: bool = True) -> None:
        """Call `done` once all that was acknowledged by now is in the state: at once if it is known to be."""


class Freshness:
    """Asked for each query; it costs a node that is alone next to nothing."""

    def __init__(self, state: State, reads: Reads, standing: Standing) -> None:
        self._state = state
        self._reads = reads
        self._standing = standing
        self._complete_at = float("-inf")  # the state has all that was acknowledged by then; trio's clock
        self._is_asking = False

    @property
    def is_given(self) -> bool:
        """Nothing has to be waited for."""
        return self._standing.alone

    def level(self, number: InodeNumber) -> ReadLevel | None:
        """What a read of this inode, or below this directory, has to wait for; None: nothing."""
        level = effective(self._state, number)
        if level is ReadLevel.EVENTUAL:
            return None
        if level is not ReadLevel.LOCAL:
            return level
        now = trio.current_time()
        if now - self._complete_at > _RENEWAL_S and not self._is_asking:
            self._ask(now)
        return None if now - self._complete_at <= _AGE_S_MAX else ReadLevel.STRONG

    def _ask(self, now: float) -> None:
        """The answer may come at once."""
        self._is_asking = True
        try:
            self._reads.when_fresh(partial(self._answered, now), partial(self._answered, self._complete_at))
        except Overloaded:
            self._is_asking = False  # the next read asks

    def _answered(self, complete_at: float) -> None:
        self._complete_at, self._is_asking = complete_at, False

    def when_fresh(self, level: ReadLevel, done: Callable[[], None], failed: Callable[[], None]) -> None:
        """Call `done` when reads of this level may be answered, at once or later; `failed`: no leader says so in time.

        Raises:
            Overloaded: too many wait.
        """
        self._reads.when_fresh(done, failed, lease=level is ReadLevel.STRONG)
