"""Batching of replies: actions deferred while outcomes are delivered run once after the last one.

One system call per reply would take about a fifth of the leader's time.
"""

from collections.abc import Callable
from types import TracebackType


class ReplyBatch:
    """A context manager for one batch of outcomes. Each deferred action runs once on exit."""

    def __init__(self) -> None:
        self._under_way = False
        self._put_off: dict[Callable[[], None], None] = {}  # an ordered set

    def afterwards(self, action: Callable[[], None]) -> None:
        """Call `action` at the end of the current batch, or immediately if there is none."""
        if self._under_way:
            self._put_off[action] = None
        else:
            action()

    def __enter__(self) -> None:
        self._under_way = True

    def __exit__(self, failure: type[BaseException] | None, _: BaseException | None, __: TracebackType | None) -> None:
        self._under_way = False
        put_off, self._put_off = self._put_off, {}
        if failure is None:
            for action in put_off:
                action()
