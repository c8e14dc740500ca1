"""OTLP/HTTP span exporter: one HTTP/1.1 POST per batch, using h11.

Each batch uses its own connection and must complete within SEND_S_MAX seconds. The operator configures the collector's
address. Only the response status is used, and the amount of response data read is limited.
"""

import ssl
from typing import Final
from urllib.parse import SplitResult

import h11
import trio

from dwd.model.errors import BadRequest, Unreachable
from dwd.wire.otlp import CONTENT_TYPE, PORTS

SEND_S_MAX: Final = 10.0
_READ_BYTES: Final = 16 * 1024
_ANSWER_BYTES_MAX: Final = 256 * 1024
_TAKEN: Final = range(200, 300)
_WORTH_ANOTHER: Final = frozenset({408, 429, 500, 502, 503, 504})


async def send_spans(endpoint: SplitResult, body: bytes) -> None:
    """Send a batch of spans to the collector.

    Raises:
        Unreachable: the collector is down, slow or overloaded; a retry may succeed.
        BadRequest: the collector rejected the batch.
    """
    try:
        with trio.fail_after(SEND_S_MAX):
            status = await _post(endpoint, body)
    except trio.TooSlowError as error:
        raise Unreachable(f"the collector did not accept the spans within {SEND_S_MAX:.0f} s") from error
    except (OSError, trio.BrokenResourceError, h11.ProtocolError) as error:
        raise Unreachable(f"the collector cannot be reached: {error}") from error
    if status in _WORTH_ANOTHER:
        raise Unreachable(f"the collector returned HTTP status {status}")
    if status not in _TAKEN:
        raise BadRequest(f"the collector returned HTTP status {status}")


async def _post(endpoint: SplitResult, body: bytes) -> int:
    host, port = endpoint.hostname or "", endpoint.port or PORTS[endpoint.scheme]
    stream: trio.abc.Stream = await trio.open_tcp_stream(host, port)
    if endpoint.scheme == "https":
        stream = trio.SSLStream(stream, ssl.create_default_context(), server_hostname=host, https_compatible=True)
    async with stream:
        http = h11.Connection(h11.CLIENT)
        await stream.send_all(_request(http, endpoint, body))
        return await read_status(http, stream)


async def read_status(http: h11.Connection, stream: trio.abc.ReceiveStream) -> int:
    """Read the response and return its status code. Raises h11.RemoteProtocolError and stream errors."""
    received = 0
    while True:
        event = http.next_event()
        if isinstance(event, h11.Response):
            return event.status_code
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
