"""Tracing of kernel requests. There is one tracer per mount process.

An operation that calls the daemon records its calls and their durations. The record is discarded unless the operation
is sampled, slow or failed. An operation that makes no call usually bypasses this module (ADR 13).

A sampled operation sends its trace context with each call. A slow or failed operation gets its spans afterward from the
record, under the ids that the daemon also derives for its longest call (dwd.model.trace). While an operation that needs
`Tracer.end` is in progress, no request counts as plain (see dwfs.engine.metrics).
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
from dwd.model.trace import SPAN_BYTES, TRACE_BYTES, ActiveSpan, Span, SpanKind, derived_context, span_of, trace_of
from dwd.wire.messages import TracingPolicy
from dwd.wire.request_classes import span_name
from dwfs.client.calls import Call
from dwfs.client.fd_poller import REQUESTS

SPANS_MAX: Final = 1024  # queued for export; further spans are dropped and counted
PLAIN_S: Final = 0.0005  # a request that takes this long is never plain (dwfs.engine.metrics)
_CALLS_MAX: Final = 16  # recorded per operation
_NS: Final = 1e9
_NEVER: Final = 1 << 29  # operations
# correlation id, request type, start and end by perf_counter, error
_Call = tuple[int, type, float, float, DwError | None]


class OperationTrace:
    """The trace state of an operation in progress."""

    __slots__ = ("active", "calls")

    def __init__(self, active: ActiveSpan | None) -> None:
        self.active = active
        self.calls: list[_Call] = []

    def called(self, call: Call, began: float, ended: float) -> None:
        """Record a completed call."""
        if len(self.calls) < _CALLS_MAX:
            self.calls.append((call.correlation, type(call.request), began, ended, call.failure))


KEPT: Final[ContextVar[OperationTrace | None]] = ContextVar("KEPT", default=None)


def is_sampled() -> bool:
    """Return whether the current operation is traced through the daemons."""
    return (operation := KEPT.get()) is not None and operation.active is not None


class Tracer:
    """The mount's implementation of the `Sink` port. It is off until a daemon requests traces."""

    def __init__(self) -> None:
        self.is_on = False
        self.own_rate: float | None = None  # overrides the daemon's sampling rate
        self.slow_s = math.inf
        self.dropped = 0
        self._rate = 0.0
        self._plain_s_max = PLAIN_S
        self._newest: OperationTrace | None = None
        self._kept_at = self._kept_before_at = -math.inf  # creation times of the two newest records
        self._session = b""
        self._spans: deque[Span] = deque()

    def welcomed(self, wanted: TracingPolicy | None, session: bytes) -> None:
        """Apply the tracing settings from the daemon's `Welcome`."""
        self.is_on = wanted is not None
        if wanted is None:
            self._rate = 0.0
            return
        rate = wanted.rate if self.own_rate is None else self.own_rate
        self._rate = min(1.0, rate) if rate > 0 else 0.0
        self.slow_s = wanted.slow_s
        self._plain_s_max = min(PLAIN_S, wanted.slow_s)
        self._session = session

    def begin(self, *, force_sample: bool = False) -> None:
        """Start an operation in the current task, and sample it at random unless `force_sample` forces sampling."""
        REQUESTS.plain_s = 0.0
        if self._rate and (force_sample or random.random() < self._rate):  # noqa: S311  # not security-sensitive
            ids = random.randbytes(TRACE_BYTES + SPAN_BYTES)  # noqa: S311  # not security-sensitive
            self._keep(OperationTrace(ActiveSpan(ids[:TRACE_BYTES], ids[TRACE_BYTES:], self)))

    def kept(self) -> OperationTrace | None:
        """Return the current operation's trace state, which new tasks inherit, or None if tracing is off."""
        if not self.is_on:
            return None
        REQUESTS.plain_s = 0.0
        return KEPT.get() or self._keep(OperationTrace(None))

    def end(self, name: str, took: float, failure: str) -> None:
        """End the current operation, which took `took` seconds."""
        operation = KEPT.get()
        if operation is not None:
            KEPT.set(None)
        if self.is_on and (failure or took >= self.slow_s or (operation and operation.active)):
            self._export(operation or OperationTrace(None), name, took, failure)
        if operation is self._newest:
            self._newest, self._kept_at = None, self._kept_before_at
        # Another operation with trace state may still finish quickly enough to be mistaken for plain.
        REQUESTS.plain_s = 0.0 if time.perf_counter() < self._kept_at + PLAIN_S else self._plain_s_max

    def _keep(self, operation: OperationTrace) -> OperationTrace:
        KEPT.set(operation)
        self._newest, self._kept_before_at, self._kept_at = operation, self._kept_at, time.perf_counter()
        return operation

    def _export(self, operation: OperationTrace, name: str, took: float, failure: str) -> None:
        now_ns, now = self.now_ns(), time.perf_counter()
        trace, span_id = self._ids(operation)
        self.record(Span(trace, span_id, b"", name, SpanKind.SERVER, now_ns - round(took * _NS), now_ns, failure))
        for correlation, kind, began, ended, failed in operation.calls:
            span = span_of(derived_context(self._session, correlation))
            times = (now_ns - round((now - began) * _NS), now_ns - round((now - ended) * _NS))
            self.record(Span(trace, span, span_id, span_name(kind), SpanKind.CLIENT, *times, _code(failed)))

    def _ids(self, operation: OperationTrace) -> tuple[bytes, bytes]:
        if operation.active is not None:
            return operation.active.trace, operation.active.id
        if not operation.calls:
            return os.urandom(TRACE_BYTES), os.urandom(SPAN_BYTES)
        longest, *_ = max(operation.calls, key=lambda call: call[3] - call[2])  # the daemon has exported that call too
        return trace_of(derived_context(self._session, longest)), self.new_id()

    def context(self, active: ActiveSpan, correlation: int) -> bytes:
        """Return the trace context for a call of a sampled operation."""
        return active.trace + span_of(derived_context(self._session, correlation))

    def unsampled_requests(self) -> int:
        """Return how many operations to skip before the next sample; geometric, so each has the same chance."""
        if self._rate <= 0.0:
            return _NEVER
        if self._rate >= 1.0:
            return 0
        chance = 1.0 - random.random()  # noqa: S311  # not security-sensitive
        return int(min(_NEVER, math.log(chance) / math.log1p(-self._rate)))

    def now_ns(self) -> int:
        """Return the wall-clock time in nanoseconds."""
        return time.time_ns()

    def new_id(self) -> bytes:
        """Return a new span id."""
        return os.urandom(SPAN_BYTES)

    def record(self, span: Span) -> None:
        """Queue a span for export, or drop it if the queue is full."""
        if len(self._spans) < SPANS_MAX:
            self._spans.append(span)
        else:
            self.dropped += 1

    def take(self, limit: int) -> Sequence[Span]:
        """Remove and return up to `limit` queued spans."""
        return tuple(self._spans.popleft() for _ in range(min(limit, len(self._spans))))

    @property
    def has_pending(self) -> bool:
        """Whether there are spans or a drop count to export."""
        return bool(self._spans) or bool(self.dropped)


def _code(failure: DwError | None) -> str:
    """Return the error code for a span. A POSIX errno is a normal result, not a failure."""
    return "" if failure is None or isinstance(failure, NamespaceRefusal) else failure.code


TRACER: Final = Tracer()
