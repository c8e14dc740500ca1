"""Sending span batches to a collector over a real socket: its responses and its failures."""

import time
from collections.abc import Callable
from email.utils import formatdate

import pytest
import trio
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceResponse

from dwd.model.errors import BadRequest, Unreachable
from dwd.model.trace import Span
from dwd.monitoring.io import otlp_http
from dwd.monitoring.io.otlp_http import send_spans
from dwd.wire.otlp import CollectorBusy, encode_spans, parse_endpoint
from tests.harness.time_limits import time_limit
from tests.harness.trace_collector import collecting

BODY = encode_spans(
    [({"service.name": "dwd", "service.instance.id": "1"}, [Span(b"t" * 16, b"s" * 8, b"", "x", 1, 5, 6)])]
)


async def test_the_collector_receives_the_batch_as_encoded() -> None:
    with collecting() as collector:
        await send_spans(parse_endpoint(collector.endpoint), BODY)
        assert [span.name for span in collector.spans] == ["x"]


@pytest.mark.parametrize(
    ("status", "raised"),
    [
        *((status, Unreachable) for status in (429, 502, 503, 504)),
        *((status, BadRequest) for status in (400, 404, 408, 500, 501)),
    ],
)
async def test_the_http_status_determines_whether_an_error_is_retryable(status: int, raised: type[Exception]) -> None:
    with collecting() as collector:
        collector.status = status
        with pytest.raises(raised):
            await send_spans(parse_endpoint(collector.endpoint), BODY)


@pytest.mark.parametrize(("value", "seconds"), [("7", 7), ("date", 100), ("soon", 0), ("-5", 0), ("", 0)])
async def test_retry_after(value, seconds):
    with collecting() as collector:
        collector.status = 503
        collector.headers = {"Retry-After": formatdate(time.time() + 100, usegmt=True) if value == "date" else value}
        with pytest.raises(CollectorBusy) as busy:
            await send_spans(parse_endpoint(collector.endpoint), BODY)
    assert busy.value.after_s == pytest.approx(seconds, abs=5 * (value == "date"))


async def test_partial_success_and_the_default_path():
    with collecting() as collector:
        endpoint = parse_endpoint(f"http://127.0.0.1:{collector.port}")
        assert endpoint.geturl() == collector.endpoint
        assert await send_spans(endpoint, BODY) == (0, "")
        response = ExportTraceServiceResponse(partial_success={"rejected_spans": 300, "error_message": "too old"})
        collector.answer = response.SerializeToString()
        assert await send_spans(endpoint, BODY) == (300, "too old")
        for collector.answer in (b"<html>", response.SerializeToString()[:-1], b"\xff" * 20):
            assert "cannot be read" in (await send_spans(endpoint, BODY))[1]
    assert parse_endpoint("http://127.0.0.1/custom").path == "/custom"


async def test_an_unreachable_collector_is_a_retryable_error() -> None:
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


async def _flood(stream: trio.SocketStream) -> None:
    await stream.send_all(b"HTTP/1.1 100 Continue\r\n\r\n" * 20_000)


async def _send_garbage(stream: trio.SocketStream) -> None:
    await stream.send_all(b"\x16\x03\x01")


@pytest.mark.parametrize("handler", [_hang, _hang_up, _flood, _send_garbage])
async def test_a_misbehaving_collector_fails_within_the_timeout(
    handler: Callable[[trio.SocketStream], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It hangs, disconnects, sends an endless response, or speaks another protocol."""
    monkeypatch.setattr(otlp_http, "SEND_S_MAX", 1.0)
    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(trio.serve_tcp, handler, 0)
        port = listeners[0].socket.getsockname()[1]
        with trio.fail_after(time_limit(10)), pytest.raises(Unreachable):
            await send_spans(parse_endpoint(f"http://127.0.0.1:{port}/v1/traces"), BODY)
        nursery.cancel_scope.cancel()
