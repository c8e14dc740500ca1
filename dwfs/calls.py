"""Calls that have no answer yet: by the number on the wire, with their deadlines, in the order of their sending.

The watermark of mutations is here too: `answered` tells the daemon which outcomes it need not keep. Who
waits parks its task in the call, and is woken by the answer, or by giving up.
"""

import math
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final

import msgspec
import trio

from dwd.codec.frame import encode_header
from dwd.model.errors import DwError
from dwd.model.ids import RequestNumber
from dwd.wire.messages import Failed, Mutate, Reply, Request, Store, encode_message, encode_traced
from dwfs.answers import failure_of
from dwfs.lately import LATELY
from dwfs.silence import Silence

EARLY_MAX: Final = 256  # unanswered mutations; with more, who is told Logged waits for his answer all the same


class Call(msgspec.Struct, eq=False):
    """A request without an answer yet."""

    correlation: int
    request: Request
    buffers: list[bytes | memoryview]
    since: float
    deadline: float
    answers: int  # that had come from the daemon when it was made
    task: trio.lowlevel.Task | None = None
    heard: "Callable[[Call], None] | None" = None  # called with it when it is over
    reply: Reply | None = None
    payload: memoryview = memoryview(b"")
    failure: DwError | None = None

    @property
    def is_over(self) -> bool:
        """Whether there is an answer, or a failure in its place."""
        return self.reply is not None or self.failure is not None

    def when_over(self, heard: "Callable[[Call], None]") -> None:
        """Call this with it then; it must not wait."""
        if self.is_over:
            heard(self)
        else:
            self.heard = heard

    def result(self) -> Reply:
        """The answer; raises the failure."""
        if self.failure is not None:
            raise self.failure
        assert self.reply is not None
        return self.reply


class Calls:
    """The table."""

    def __init__(self, silence: Silence) -> None:
        self._silence = silence
        silence.when_over(self._lengthen)
        self._calls: dict[int, Call] = {}
        self._mutations: dict[RequestNumber, Callable[[], None] | None] = {}  # unanswered, in order
        self._correlation = 0
        self.next_request = RequestNumber(1)
        self.early_words = 0  # that were passed on

    def daemon_left(self, now: float) -> None:
        """From now on there is no connection."""
        self._silence.daemon_left(now)
        LATELY.daemon_left()

    def daemon_came(self) -> None:
        """There is a connection."""
        self._silence.daemon_came()
        LATELY.daemon_came()

    def __len__(self) -> int:
        return len(self._calls)

    def number(self, logged: Callable[[], None] | None = None) -> RequestNumber:
        """The number of the next mutation, which from now on is unanswered. `logged`: who wants its early word."""
        number = self.next_request
        self.next_request = RequestNumber(number + 1)
        self._mutations[number] = logged
        return number

    def logged(self, request: RequestNumber) -> None:
        """The leader has a mutation on its disk. It stays unanswered, and is sent again like any other."""
        logged = self._mutations.get(request)
        if logged is not None and len(self._mutations) <= EARLY_MAX:
            self.early_words += 1
            logged()

    def answered(self) -> RequestNumber:
        """All requests up to this one have been answered."""
        return RequestNumber(next(iter(self._mutations), self.next_request) - 1)

    @property
    def next_correlation(self) -> int:
        """The number of the call that is added next."""
        return self._correlation + 1

    def add(
        self, request: Request, payload: Sequence[bytes | memoryview], *, patient: bool, context: bytes = b""
    ) -> Call:
        """Register a request; a patient one has no deadline. `context`: of the trace that it belongs to."""
        self._correlation += 1
        body = encode_traced(request, context) if context else encode_message(request)
        header = encode_header(self._correlation, len(body), sum(map(len, payload)))
        now = trio.current_time()
        deadline = math.inf if patient else self._silence.deadline(now)
        call = Call(self._correlation, request, [header + body, *payload], now, deadline, self._silence.answers)
        self._calls[self._correlation] = call
        return call

    def say_plainly(self) -> None:
        """The daemon that came knows of no traces, and would hang up on who tells it of one."""
        for call in self._calls.values():
            body = encode_message(call.request)
            call.buffers[0] = encode_header(call.correlation, len(body), sum(map(len, call.buffers[1:]))) + body

    async def wait(self, call: Call) -> None:
        """Park until the call is answered or given up. Who is cancelled meanwhile has left the table."""

        def abort(_: Callable[[], object]) -> trio.lowlevel.Abort:
            call.task = None
            self.forget(call.correlation)
            return trio.lowlevel.Abort.SUCCEEDED

        call.task = task = trio.lowlevel.current_task()
        began = monotonic()
        try:
            await trio.lowlevel.wait_task_rescheduled(abort)
        finally:
            LATELY.waited(task, began, type(call.request).__name__)

    def answer(self, correlation: int, reply: Reply, payload: memoryview) -> bool:
        """Deliver; False when nobody waits for it any more."""
        self._silence.answered()
        call = self.forget(correlation)
        if call is None:
            return False
        if isinstance(reply, Failed):
            call.failure = failure_of(reply)
        call.reply, call.payload = reply, payload
        _tell(call)
        return True

    def question(self, correlation: int) -> Request | None:
        """What was asked under a number; None: nobody waits for it any more."""
        call = self._calls.get(correlation)
        return None if call is None else call.request

    def unanswered(self) -> list[Call]:
        """All, in the order in which they were sent."""
        return list(self._calls.values())

    def overdue(self, now: float) -> list[Call]:
        """Those whose time is up."""
        late = [call for call in self._calls.values() if call.deadline <= now]
        for call in late:
            self._silence.gave_up(call.answers, call.deadline - call.since)
        return late

    def give_up(self, call: Call, failure: DwError) -> None:
        """Wake who waits, with a failure."""
        if self.forget(call.correlation) is None:
            return
        call.failure = failure
        _tell(call)

    def forget(self, correlation: int) -> Call | None:
        """Take a call out of the table."""
        call = self._calls.pop(correlation, None)
        if call is not None and isinstance(call.request, Mutate | Store):
            del self._mutations[call.request.request]
        return call

    def _lengthen(self) -> None:
        for call in self._calls.values():
            if call.deadline < math.inf:
                call.deadline = call.since + self._silence.timeout


def _tell(call: Call) -> None:
    if call.task is not None:
        trio.lowlevel.reschedule(call.task)
    if call.heard is not None:
        call.heard(call)
