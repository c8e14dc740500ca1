"""OTLP/HTTP span exporter: one HTTP/1.1 POST per batch, using h11.

Each batch uses its own connection and must complete within SEND_S_MAX seconds. The operator configures the collector's
address. The amount of response data read is limited.
"""

import ssl
import time
from contextlib import suppress
from email.utils import parsedate_to_datetime
from typing import Final
from urllib.parse import SplitResult

import h11
import trio

from dwd.model.errors import BadRequest, Unreachable
from dwd.wire.otlp import CONTENT_TYPE, PORTS, CollectorBusy, decode_partial_success

SEND_S_MAX: Final = 10.0
_CONTENT_S_MAX: Final = 2.0
_READ_BYTES: Final = 16 * 1024
_ANSWER_BYTES_MAX: Final = 256 * 1024
_TAKEN: Final = range(200, 300)
_RETRYABLE: Final = frozenset({429, 502, 503, 504})


async def send_spans(endpoint: SplitResult, body: bytes) -> tuple[int, str]:
    """Send a batch of spans to the collector, and return the number that it rejected and its explanation.

    Raises:
        Unreachable: the collector is down, slow or overloaded; a retry may succeed.
        BadRequest: the collector rejected the batch.
    """
    try:
        with trio.fail_after(SEND_S_MAX):
            response, content = await _post(endpoint, body)
    except trio.TooSlowError as error:
        raise Unreachable(f"the collector did not accept the spans within {SEND_S_MAX:.0f} s") from error
    except (OSError, trio.BrokenResourceError, h11.ProtocolError) as error:
        raise Unreachable(f"the collector cannot be reached: {error}") from error
    status = response.status_code
    if status in _RETRYABLE:
        raise CollectorBusy(f"the collector returned HTTP status {status}", _retry_after_s(response))
    if status not in _TAKEN:
        raise BadRequest(f"the collector returned HTTP status {status}")
    try:
        return decode_partial_success(content)
    except BadRequest as error:
        return 0, f"its response cannot be read: {error}"


def _retry_after_s(response: h11.Response) -> float:
    """Return the delay in a Retry-After header, which holds seconds or a date, or 0."""
    value = dict(response.headers).get(b"retry-after", b"").decode("ascii", "replace")
    try:
        return float(value) if value.isdigit() else max(0.0, parsedate_to_datetime(value).timestamp() - time.time())
    except (ValueError, OverflowError):
        return 0.0


async def _post(endpoint: SplitResult, body: bytes) -> tuple[h11.Response, bytes]:
    host, port = endpoint.hostname or "", endpoint.port or PORTS[endpoint.scheme]
    stream: trio.abc.Stream = await trio.open_tcp_stream(host, port)
    if endpoint.scheme == "https":
        stream = trio.SSLStream(stream, ssl.create_default_context(), server_hostname=host, https_compatible=True)
    async with stream:
        http = h11.Connection(h11.CLIENT)
        await stream.send_all(_request(http, endpoint, body))
        response = await _read_response(http, stream)
        return response, await _read_content(http, stream) if response.status_code in _TAKEN else b""


async def _read_content(http: h11.Connection, stream: trio.abc.ReceiveStream) -> bytes:
    """Read as much of the body as arrives promptly. The batch was accepted, so a failure must not cause a retry."""
    content = b""
    with trio.move_on_after(_CONTENT_S_MAX), suppress(OSError, trio.BrokenResourceError, h11.ProtocolError):
        while len(content) <= _ANSWER_BYTES_MAX:
            event = http.next_event()
            if event is h11.NEED_DATA:
                http.receive_data(bytes(await stream.receive_some(_READ_BYTES)))
            elif isinstance(event, h11.Data):
                content += event.data
            else:
                break
    return content


async def read_status(http: h11.Connection, stream: trio.abc.ReceiveStream) -> int:
    """Read the response and return its status code. Raises h11.RemoteProtocolError and stream errors."""
    return (await _read_response(http, stream)).status_code


async def _read_response(http: h11.Connection, stream: trio.abc.ReceiveStream) -> h11.Response:
    received = 0
    while True:
        event = http.next_event()
        if isinstance(event, h11.Response):
            return event
        if event is h11.NEED_DATA:
            data = await stream.receive_some(_READ_BYTES)
            received += len(data)
            if received > _ANSWER_BYTES_MAX:
                raise h11.RemoteProtocolError("the response is too long")
            http.receive_data(bytes(data))
        elif isinstance(event, h11.ConnectionClosed):
            raise h11.RemoteProtocolError("the connection was closed before a response arrived")


def _request(http: h11.Connection, endpoint: SplitResult, body: bytes) -> bytes:
    target = (endpoint.path or "/") + (f"?{endpoint.query}" if endpoint.query else "")
    headers = [
        ("Host", endpoint.netloc),
        ("Content-Type", CONTENT_TYPE),
        ("Content-Length", str(len(body))),
        ("Connection", "close"),
    ]
    parts = [
        http.send(h11.Request(method="POST", target=target, headers=headers)),
        http.send(h11.Data(data=body)),
        http.send(h11.EndOfMessage()),
    ]
    return b"".join(filter(None, parts))
