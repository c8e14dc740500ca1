"""Spans on their way to a collector: bounded, counted, tried again, and never waited for."""

import logging
from itertools import pairwise

import pytest
import trio
import trio.lowlevel
from trio.testing import MockClock

from dwd.host.wall_clock import SystemClock
from dwd.model.errors import BadRequest, ShardMissing, Unreachable
from dwd.model.trace import TRACE, Span, SpanKind, SpanScope, derived_context, span_of, trace_of
from dwd.runtime.tracing import BATCH_MAX, SPANS_MAX, Tracing
from dwd.wire.messages import TracingPolicy
from dwd.wire.otlp import CollectorBusy
from tests.tracing.collector import Seen, read_spans

CONTEXT = b"t" * 16 + b"p" * 8


def tracing(*, on: bool = True) -> Tracing:
    """Of a node."""
    return Tracing(SystemClock(), TracingPolicy(0.0, 1.0) if on else None, "volume-1")


def span(number: int = 0) -> Span:
    """Some span."""
    return Span(b"t" * 16, number.to_bytes(8, "little"), b"", "x", 1, 5, 6)


async def given(one: Tracing, seconds: float = 60.0) -> list[Seen]:
    """What a collector gets within a while."""
    found: list[Seen] = []

    async def send(body: bytes) -> None:
        await trio.lowlevel.checkpoint()
        found.extend(read_spans(body))
        return 0, ""

    with trio.move_on_after(seconds):
        await one.run(send)
    return found


async def test_what_is_done_for_another_is_below_it(autojump_clock: MockClock) -> None:
    """Stretches within are below that, in threads too; a failure has its code; afterwards nothing is traced."""
    one = tracing()

    def in_thread() -> None:
        with SpanScope("inner", SpanKind.CLIENT, {"brick": 3}):
            raise ShardMissing("gone")

    with one.serving("ReadShard", CONTEXT), pytest.raises(ShardMissing):
        await trio.to_thread.run_sync(in_thread)
    assert TRACE.get() is None
    with SpanScope("nothing"):
        pass
    inner, outer = await given(one)
    assert (outer.service, outer.instance, outer.name, outer.kind) == ("dwd", "volume-1", "ReadShard", 2)
    assert (outer.trace, outer.parent) == (b"t" * 16, b"p" * 8)
    assert (inner.name, inner.kind, inner.parent, inner.failure) == ("inner", 3, outer.id, "shard-missing")
    assert inner.facts == {"brick": 3}


async def test_without_a_collector_nothing_is_traced(autojump_clock: MockClock) -> None:
    """Whatever others ask for."""
    one = tracing(on=False)
    with one.serving("ReadShard", CONTEXT):
        assert TRACE.get() is None
    with tracing().serving("ReadShard", b""):
        assert TRACE.get() is None
    assert not await given(one)


async def test_what_was_late_has_the_ids_that_the_mount_computes(autojump_clock: MockClock) -> None:
    """Although no message carried them; and what a mount tells goes on in its name."""
    one = tracing()
    one.late(b"s" * 16, 7, "Read", 1.5, "brick-fault")
    one.told("/mnt", [span()], 3)
    context = derived_context(b"s" * 16, 7)
    late, told = await given(one)
    assert (late.trace, late.parent, late.failure) == (trace_of(context), span_of(context), "brick-fault")
    assert abs(late.seconds - 1.5) < 1e-6
    assert (told.service, told.instance) == ("dwfs", "/mnt")
    assert (one.exported, one.dropped) == (2, 3)


async def test_a_collector_that_is_down(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    """The log says so; it is asked less and less often; what finds no room is dropped; the rest comes later."""
    caplog.set_level(logging.INFO)
    one, asked = tracing(), list[float]()

    async def send(body: bytes) -> None:
        asked.append(trio.current_time())
        if len(asked) < 8:
            raise Unreachable("down")
        return 0, ""

    began = trio.current_time()
    with trio.move_on_after(200):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(one.run, send)
            for number in range(SPANS_MAX + 100):
                one.record(span(number))
            assert trio.current_time() == began
    assert one.dropped == 100
    assert (one.exported, one.failed) == (SPANS_MAX, 7)
    assert len(asked) == 7 + SPANS_MAX // BATCH_MAX
    pauses = [after - before for before, after in pairwise(asked[:8])]
    limits = (2, 4, 8, 16, 30, 30, 30)
    assert all(limit / 2 <= pause < limit for pause, limit in zip(pauses, limits, strict=True))
    assert len(set(pauses[-3:])) == 3
    assert [record.levelname for record in caplog.records] == ["WARNING", "INFO"]  # once each, for seven failures


async def test_a_collector_that_does_not_want_them(autojump_clock: MockClock) -> None:
    """A batch that is refused would be refused again: it is dropped, and the next is tried."""
    one = tracing()

    async def send(body: bytes) -> None:
        if len(list(read_spans(body))) == BATCH_MAX:
            raise BadRequest("no")
        return 0, ""

    for number in range(BATCH_MAX + 1):
        one.record(span(number))
    with trio.move_on_after(10):
        await one.run(send)
    assert (one.exported, one.dropped, one.failed) == (1, BATCH_MAX, 1)


async def test_retry_after_is_obeyed_and_rejected_spans_are_counted(autojump_clock, caplog):
    one, asked = tracing(), []

    async def send(body):
        asked.append(trio.current_time())
        if len(asked) == 1:
            raise CollectorBusy("busy", 120)
        return 2, "too old"

    for number in range(5):
        one.record(span(number))
    with trio.move_on_after(1000):
        await one.run(send)
    first, second = asked
    assert 120 <= second - first <= 122
    assert (one.exported, one.rejected, one.dropped) == (3, 2, 0)
    assert "too old" in caplog.text
