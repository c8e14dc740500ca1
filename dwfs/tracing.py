"""What this process traces of the kernel's requests: one process is one mount, so there is one tracer.

Rules: an operation that calls the daemon keeps which calls it made and how long they took, in a list that nobody looks
at if it was neither drawn nor slow nor failed; one that calls nobody mostly never comes here (ADR 19).
An operation that is drawn says so in its calls; one that turns out slow or failed gets its spans from what
was kept, under the ids that the daemon computes as well (dwd.model.trace) for its longest call. While one is
under way that needs end(), none counts as plain.
"""

import math
import os
import random
import time
from collections import deque
from collections.abc import Sequence
from contextvars import ContextVar
from typing import Final

from dwd.model.errors import DwError, NamespaceRefusal
from dwd.model.trace import (
    SPAN_BYTES,
    TRACE_BYTES,
    Active,
    Span,
    SpanKind,
    derived_context,
    span_of,
    trace_of,
)
from dwd.wire.messages import TracingWanted
from dwfs.calls import Call
from dwfs.watch import REQUESTS

SPANS_MAX: Final = 1024  # that wait to be told; more are dropped, and counted
PLAIN_S: Final = 0.0005  # a request that takes so long is never plain (dwfs.metering)
_CALLS_MAX: Final = 16  # of one operation
_NS: Final = 1e9
_NEVER: Final = 1 << 29  # operations
_Call = tuple[int, type, float, float, DwError | None]  # correlation, kind, when it began and ended by perf_counter


class Kept:
    """What is kept of an operation that is under way."""

    __slots__ = ("active", "calls")

    def __init__(self, active: Active | None) -> None:
        self.active = active
        self.calls: list[_Call] = []

    def called(self, call: Call, began: float, ended: float) -> None:
        """A call is over."""
        if len(self.calls) < _CALLS_MAX:
            self.calls.append((call.correlation, type(call.request), began, ended, call.failure))


KEPT: Final[ContextVar[Kept | None]] = ContextVar("KEPT", default=None)


class Tracer:
    """The port Sink of a mount. Off until a daemon wants to hear of traces."""

    def __init__(self) -> None:
        self.is_on = False
        self.own_rate: float | None = None  # goes before what the daemon says
        self.slow_s = math.inf
        self.dropped = 0
        self._rate = 0.0
        self._plain_s_max = PLAIN_S
        self._youngest: Kept | None = None
        self._kept_at = self._kept_before_at = -math.inf  # when that was made, and the one before it
        self._session = b""
        self._spans: deque[Span] = deque()

    def welcomed(self, wanted: TracingWanted | None, session: bytes) -> None:
        """A daemon says what it wants."""
        self.is_on = wanted is not None
        if wanted is None:
            self._rate = 0.0
            return
        rate = wanted.rate if self.own_rate is None else self.own_rate
        self._rate = min(1.0, rate) if rate > 0 else 0.0
        self.slow_s = wanted.slow_s
        self._plain_s_max = min(PLAIN_S, wanted.slow_s)
        self._session = session

    def begin(self, *, is_drawn: bool = False) -> None:
        """An operation begins, and has its chance unless undrawn() chose it; what its task calls belongs to it."""
        REQUESTS.plain_s = 0.0
        if self._rate and (is_drawn or random.random() < self._rate):  # noqa: S311 - no secret
            ids = random.randbytes(TRACE_BYTES + SPAN_BYTES)  # noqa: S311 - no secret
            self._keep(Kept(Active(ids[:TRACE_BYTES], ids[TRACE_BYTES:], self)))

    def kept(self) -> Kept | None:
        """Of the operation in hand, and of the tasks that it starts from now on; None: nothing is traced."""
        if not self.is_on:
            return None
        REQUESTS.plain_s = 0.0
        return KEPT.get() or self._keep(Kept(None))

    def end(self, name: str, took: float, failure: str) -> None:
        """The operation in hand is over; `took` in seconds."""
        kept = KEPT.get()
        if kept is not None:
            KEPT.set(None)
        if self.is_on and (failure or took >= self.slow_s or (kept and kept.active)):
            self._tell(kept or Kept(None), name, took, failure)
        if kept is self._youngest:
            self._youngest, self._kept_at = None, self._kept_before_at
        # Another operation may end yet that has kept something, and is quick enough to pass for plain.
        REQUESTS.plain_s = 0.0 if time.perf_counter() < self._kept_at + PLAIN_S else self._plain_s_max

    def _keep(self, kept: Kept) -> Kept:
        KEPT.set(kept)
        self._youngest, self._kept_before_at, self._kept_at = kept, self._kept_at, time.perf_counter()
        return kept

    def _tell(self, kept: Kept, name: str, took: float, failure: str) -> None:
        now_ns, now = self.now_ns(), time.perf_counter()
        trace, own = self._ids(kept)
        self.record(Span(trace, own, b"", name, SpanKind.SERVER, now_ns - round(took * _NS), now_ns, failure))
        for correlation, kind, began, ended, failed in kept.calls:
            span = span_of(derived_context(self._session, correlation))
            times = (now_ns - round((now - began) * _NS), now_ns - round((now - ended) * _NS))
            self.record(Span(trace, span, own, kind.__name__, SpanKind.CLIENT, *times, _code(failed)))

    def _ids(self, kept: Kept) -> tuple[bytes, bytes]:
        if kept.active is not None:
            return kept.active.trace, kept.active.id
        if not kept.calls:
            return os.urandom(TRACE_BYTES), os.urandom(SPAN_BYTES)
        longest, *_ = max(kept.calls, key=lambda call: call[3] - call[2])  # the daemon told of that one, too
        return trace_of(derived_context(self._session, longest)), self.new_id()

    def context(self, active: Active, correlation: int) -> bytes:
        """What a call of an operation that was drawn is to carry."""
        return active.trace + span_of(derived_context(self._session, correlation))

    def undrawn(self) -> int:
        """How many operations go by before the next that is traced: geometric, so that each has the same chance."""
        if self._rate <= 0.0:
            return _NEVER
        if self._rate >= 1.0:
            return 0
        chance = 1.0 - random.random()  # noqa: S311 - no secret
        return int(min(_NEVER, math.log(chance) / math.log1p(-self._rate)))

    def now_ns(self) -> int:
        """The time of day."""
        return time.time_ns()

    def new_id(self) -> bytes:
        """Of a span."""
        return os.urandom(SPAN_BYTES)

    def record(self, span: Span) -> None:
        """Keep a span until it is told."""
        if len(self._spans) < SPANS_MAX:
            self._spans.append(span)
        else:
            self.dropped += 1

    def take(self, most: int) -> Sequence[Span]:
        """Spans that are to be told."""
        return tuple(self._spans.popleft() for _ in range(min(most, len(self._spans))))

    @property
    def has_news(self) -> bool:
        """Whether there is something to tell."""
        return bool(self._spans) or bool(self.dropped)


def _code(failure: DwError | None) -> str:
    """An errno of POSIX is an answer, and no failure."""
    return "" if failure is None or isinstance(failure, NamespaceRefusal) else failure.code


TRACER: Final = Tracer()
