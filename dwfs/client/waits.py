"""Interruptible waits with a timeout, for kernel requests that block in the mount.

A wait ends when its condition is met, when it times out (`Unreachable`), or when the requesting process has a pending
signal (`Interrupted`). dwfs.client.timeout_policy determines the timeout.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from time import monotonic

import attrs
import trio

from dwd.model.errors import Fault, Unreachable
from dwfs.client.timeout_policy import TimeoutPolicy
from dwfs.diagnostics.slow_ops import LATELY


class Interrupted(Fault):
    """The requesting process received a signal. The operation may have taken effect, or may still do so."""

    code = "interrupted"


@attrs.frozen(eq=False)
class Wait:
    """A waiting task, the start of its wait, and a callback that ends the wait with `Interrupted`."""

    task: trio.lowlevel.Task
    since: float
    interrupt: Callable[[], None]
    what: str = ""  # see Stretch.what in dwfs.diagnostics.reports


@attrs.define(eq=False)
class _TimedWait:
    wait: Wait
    scope: trio.CancelScope
    interrupted: bool = False


class WaitRegistry:
    """Registry of the tasks that wait, with a timeout, for a condition within the mount."""

    def __init__(self, silence: TimeoutPolicy) -> None:
        """Create the registry. Every wait ultimately depends on the daemon, so `silence` sets the timeouts."""
        self.timeout = silence.timeout
        self._silence = silence
        self._waits: dict[trio.lowlevel.Task, _TimedWait] = {}
        silence.when_over(self._lengthen)

    @contextmanager
    def bounded(self, what: str, awaited: str = "") -> Iterator[None]:
        """Run the block as an interruptible wait with a timeout. `awaited` labels it, as in `Stretch.what`.

        Raises:
            Unreachable: the wait timed out; `what` is the message.
            Interrupted: the requesting process has a pending signal.
        """
        task, since, answers = trio.lowlevel.current_task(), trio.current_time(), self._silence.answers

        def interrupt() -> None:
            state.interrupted = True
            scope.cancel()

        with trio.CancelScope(deadline=self._silence.deadline(since)) as scope:
            state = self._waits[task] = _TimedWait(Wait(task, since, interrupt, awaited), scope)
            began = monotonic()
            try:
                yield
            finally:
                del self._waits[task]
                LATELY.waited(task, began, awaited)
        if scope.cancelled_caught:
            if state.interrupted:
                raise Interrupted(f"interrupted: {what}")
            self._silence.gave_up(answers, scope.deadline - since)
            raise Unreachable(what)

    def waits(self) -> Iterable[Wait]:
        """Return all current waits."""
        return [state.wait for state in self._waits.values()]

    def _lengthen(self) -> None:
        for state in self._waits.values():
            state.scope.deadline = state.wait.since + self.timeout
