"""What a mount traces: a share of its operations, and whatever was slow or failed, with what was kept of it."""

import math

import pytest

from dwd.model.errors import NamespaceRefusal, Unreachable
from dwd.model.ids import InodeNumber
from dwd.model.trace import derived_context, span_of, trace_of
from dwd.wire.messages import GetInode, Read, Request, TracingPolicy
from dwfs.client.calls import Call
from dwfs.client.tracing import KEPT, SPANS_MAX, OperationTrace, Tracer

SESSION = b"s" * 16


def tracer(rate: float, slow_s: float = 1.0, own_rate: float | None = None) -> Tracer:
    """One that a daemon has welcomed."""
    made = Tracer()
    made.own_rate = own_rate
    made.welcomed(TracingPolicy(rate, slow_s), SESSION)
    return made


def begun(one: Tracer) -> OperationTrace:
    """What is kept of a new operation that makes a call."""
    KEPT.set(None)
    one.begin()
    kept = one.kept()
    assert kept is not None
    return kept


def called(
    kept: OperationTrace, correlation: int, seconds: float, request: Request, failure: NamespaceRefusal | None = None
) -> None:
    """An operation made a call."""
    call = Call(correlation, request, [], 0.0, math.inf, 0, failure=failure)
    kept.called(call, 10.0, 10.0 + seconds)


def test_it_is_off_until_a_daemon_wants_it() -> None:
    """And again when another daemon comes that does not."""
    one = Tracer()
    assert not one.is_on
    one.welcomed(TracingPolicy(1.0, 1.0), SESSION)
    assert one.is_on
    one.welcomed(None, SESSION)
    assert not one.is_on


@pytest.mark.parametrize(
    ("rate", "own", "share"),
    [(0.0, None, 0.0), (1.0, None, 1.0), (0.1, None, 0.1), (0.0, 0.5, 0.5), (1.0, 0.0, 0.0), (math.nan, None, 0.0)],
)
def test_a_share_is_drawn(rate: float, own: float | None, share: float) -> None:
    """Of many operations about so many; the mount's own option goes first."""
    one = tracer(rate, own_rate=own)
    drawn = sum(begun(one).active is not None for _ in range(4000))
    assert abs(drawn / 4000 - share) <= (0.04 if 0 < share < 1 else 0.0)
    KEPT.set(None)


def test_one_that_is_drawn_tells_its_calls() -> None:
    """Its calls are below it, and the daemon is told the very span of the call."""
    one = tracer(1.0)
    kept = begun(one)
    assert KEPT.get() is kept
    assert kept.active is not None
    context = one.context(kept.active, 7)
    called(kept, 7, 0.25, Read(InodeNumber(2), 0, 1))
    called(kept, 8, 0.5, GetInode(InodeNumber(2)), NamespaceRefusal(2))
    one.end("read", 1.0, "")
    operation, read, get = one.take(10)
    assert (operation.name, operation.parent, operation.failure) == ("read", b"", "")
    assert operation.ended_ns - operation.begun_ns == 1_000_000_000
    assert (read.name, read.parent, read.trace + read.id) == ("Read", operation.id, context)
    assert (get.name, get.parent, get.trace, get.failure) == ("GetInode", operation.id, operation.trace, "")
    assert abs(read.ended_ns - read.begun_ns - 250_000_000) < 1000
    assert KEPT.get() is None


def test_what_is_neither_drawn_nor_slow_nor_failed_is_not_told() -> None:
    """And carries nothing."""
    one = tracer(0.0)
    kept = begun(one)
    called(kept, 7, 0.5, GetInode(InodeNumber(2)))
    one.end("lookup", 0.99, "")
    assert not one.has_news
    assert kept.active is None


@pytest.mark.parametrize(("took", "failure"), [(1.0, ""), (0.1, Unreachable.code)])
def test_what_was_slow_or_failed_is_told_afterwards(took: float, failure: str) -> None:
    """In the trace that the daemon computes for its longest call."""
    one = tracer(0.0)
    kept = begun(one)
    called(kept, 7, 0.01, GetInode(InodeNumber(2)))
    called(kept, 8, 0.05, Read(InodeNumber(2), 0, 1))
    one.end("read", took, failure)
    operation, get, read = one.take(10)
    context = derived_context(SESSION, 8)
    assert (operation.trace, operation.failure, get.trace) == (trace_of(context), failure, trace_of(context))
    assert (read.id, read.parent) == (span_of(context), operation.id)
    one.begin()
    one.end("statfs", took, failure)  # without any call
    assert len(one.take(10)) == 1


def test_what_nobody_takes_is_dropped_and_counted() -> None:
    """Memory is bounded; what is taken makes room."""
    one = tracer(1.0)
    for _ in range(SPANS_MAX + 5):
        one.begin()
        one.end("lookup", 0.0, "")
    assert one.dropped == 5
    assert len(one.take(10)) == 10
    one.begin()
    one.end("lookup", 0.0, "")
    assert (one.dropped, len(one.take(2 * SPANS_MAX))) == (5, SPANS_MAX - 9)
