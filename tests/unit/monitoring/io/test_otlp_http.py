"""Batches to a collector over a real socket: what it answers, and what becomes of one that does not."""

from collections.abc import Callable

import pytest
import trio

from dwd.model.errors import BadRequest, Unreachable
from dwd.model.trace import Span
from dwd.monitoring.io import otlp_http
from dwd.monitoring.io.otlp_http import send_spans
from dwd.wire.otlp import encode_spans, parse_endpoint
from tests.tracing.collector import collecting

BODY = encode_spans(
    [({"service.name": "dwd", "service.instance.id": "1"}, [Span(b"t" * 16, b"s" * 8, b"", "x", 1, 5, 6)])]
)


async def test_a_batch_arrives() -> None:
    """As it was encoded."""
    with collecting() as collector:
        await send_spans(parse_endpoint(collector.endpoint), BODY)
        assert [span.name for span in collector.spans] == ["x"]


@pytest.mark.parametrize(
    ("status", "raised"), [(503, Unreachable), (429, Unreachable), (400, BadRequest), (404, BadRequest)]
)
async def test_what_it_answers(status: int, raised: type[Exception]) -> None:
    """Later, or never."""
    with collecting() as collector:
        collector.status = status
        with pytest.raises(raised):
            await send_spans(parse_endpoint(collector.endpoint), BODY)


async def test_nobody_listens() -> None:
    """Later perhaps."""
    with collecting() as collector:
        endpoint = parse_endpoint(collector.endpoint)
    with pytest.raises(Unreachable):
        await send_spans(endpoint, BODY)
    with pytest.raises(Unreachable):
        await send_spans(parse_endpoint("http://no-such-host.invalid/"), BODY)


async def _hang(_: trio.SocketStream) -> None:
    await trio.sleep_forever()


async def _hang_up(stream: trio.SocketStream) -> None:
    await stream.receive_some()


async def _chatter(stream: trio.SocketStream) -> None:
    await stream.send_all(b"HTTP/1.1 100 Continue\r\n\r\n" * 20_000)


async def _nonsense(stream: trio.SocketStream) -> None:
    await stream.send_all(b"\x16\x03\x01")


@pytest.mark.parametrize("behave", [_hang, _hang_up, _chatter, _nonsense])
async def test_one_that_is_rude(behave: Callable[[trio.SocketStream], object], monkeypatch: pytest.MonkeyPatch) -> None:
    """Silent, gone, without end, or something else: over in time, and no more than that."""
    monkeypatch.setattr(otlp_http, "SEND_S_MAX", 1.0)
    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(trio.serve_tcp, behave, 0)
        port = listeners[0].socket.getsockname()[1]
        with trio.fail_after(10), pytest.raises(Unreachable):
            await send_spans(parse_endpoint(f"http://127.0.0.1:{port}/v1/traces"), BODY)
        nursery.cancel_scope.cancel()
