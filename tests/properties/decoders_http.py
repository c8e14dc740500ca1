"""Table entries for HTTP input: requests from any client that reaches the port, and a collector's responses."""

from typing import Final

import h11
import trio
from trio.testing import MemoryReceiveStream, MemorySendStream

from dwd.model.errors import BadRequest
from dwd.model.units import MIB
from dwd.model.validation import InvalidInput
from dwd.servers.web.commands import ARGUMENTS_HEADER, _arguments
from dwd.servers.web.dashboard import LOGIN_PATH, WebUi
from dwd.servers.web.endpoints import MonitoringEndpoints
from dwd.servers.web.http import HttpRequest, _Connection
from dwd.servers.web.logins import Logins
from dwd.servers.web.metrics_page import metrics_page
from dwd.system.net.connection_slots import ConnectionSlots
from dwd.system.net.http_client import _read_head
from dwd.wire.admin.bricks import BRICK_REPLACE
from tests.properties.decoder import Decoder
from tests.properties.envelopes import TEXT
from tests.unit.fixtures.lone_hooks import ANY_LOGIN, proceed
from tests.unit.servers.web.overviews import overview

_ACCEPTED: Final = (
    b"application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.5,*/*;q=0.1",
    b"text/plain;version=1.0.0;escaping=underscores",
)
_REQUESTS: Final = tuple(
    b"%s HTTP/1.1\r\nHost: localhost:1\r\n%s\r\n\r\n" % parts
    for parts in (
        (b"GET /metrics?a=1", b"Authorization: Bearer word\r\nAccept: " + _ACCEPTED[0]),
        (b"GET /metrics", b"Authorization: Bearer word\r\nAccept: application/openmetrics-text;version=2.\xb2"),
        (b"HEAD /readyz", b"Connection: close"),
        (b"HEAD /healthz", b"Transfer-Encoding: chunked"),
        (b"POST /ui/login", b"X-Dwfs-Login: word\r\nContent-Length: 0\r\nExpect: 100-continue"),
        (b"GET /ui/events", b"Cookie: a=b; dwfs-1=word\r\nLast-Event-Id: 1.5\r\nSec-Fetch-Site: none"),
        (b"GET /ui/icon.svg", b"Upgrade: websocket"),
        (b"CONNECT localhost:1", b"Content-Length: 0"),
    )
)
_RESPONSES: Final = (b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n", b"HTTP/1.1 100 Go\r\n\r\nHTTP/1.0 429 No\r\n\r\n")


class _Refused(Exception):
    """A request was not answered with 200. The status line distinguishes the outcomes."""


def _stream_of(raw: bytes) -> MemoryReceiveStream:
    stream = MemoryReceiveStream()
    stream.put_data(raw)
    stream.put_eof()
    return stream


async def _serve_request(raw: bytes) -> bytes:
    dashboard = WebUi(lambda _: overview(), Logins(trio.current_time), "dwfs-1")
    pages = MonitoringEndpoints(
        list, list, is_local=True, token="word", dashboard=dashboard, logins=ANY_LOGIN, before_scrape=proceed
    )
    slot, sent = ConnectionSlots(1).take(lambda: None), MemorySendStream()
    assert slot is not None
    await _Connection(trio.StapledStream(sent, _stream_of(raw)), slot, pages.handle, (LOGIN_PATH,)).run()
    sent.close()
    line = bytes(await sent.get_data()).partition(b"\r")[0]
    if not line.endswith(b"200 OK"):
        raise _Refused(line.decode())
    return line


async def _read_response(raw: bytes) -> int:
    client = h11.Connection(h11.CLIENT)
    client.send(h11.Request(method="POST", target="/", headers=[("Host", "collector")]))
    client.send(h11.EndOfMessage())
    return (await _read_head(client, _stream_of(raw))).status_code


def over_http() -> list[Decoder]:
    """Return the decoders."""
    page = ("dwd.servers.web.http._Connection._page",)
    return [
        Decoder(
            "http request",
            lambda raw: trio.run(_serve_request, raw),
            (_Refused,),
            _REQUESTS,
            page,
            TEXT,
            extra_memory_bytes=MIB,
        ),
        Decoder(
            "console arguments",
            lambda raw: _arguments(BRICK_REPLACE, HttpRequest("", {ARGUMENTS_HEADER: raw.decode("latin-1")})),
            (BadRequest, InvalidInput),
            (b'{"id": 1, "folder": "%2Fnew", "node": "n2", "dry_run": true}',),
            ("dwd.servers.web.commands._arguments",),
            TEXT,
            extra_memory_bytes=MIB,
        ),
        Decoder("http accept", lambda raw: metrics_page([], raw.decode("latin-1")), (), _ACCEPTED, (), TEXT),
        Decoder(
            "http answer",
            lambda raw: trio.run(_read_response, raw),
            (h11.RemoteProtocolError,),
            _RESPONSES,
            (),
            TEXT,
            extra_memory_bytes=MIB,
        ),
    ]
