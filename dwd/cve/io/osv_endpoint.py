"""A short-lived OSV query endpoint on the loopback interface, which is the only service that pip-audit contacts."""

import secrets
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import ClassVar, Final

import msgspec

from dwd.codec.undecodable import UNDECODABLE
from dwd.cve.core.advisory import Package
from dwd.cve.core.pins import Pin
from dwd.wire.admin.cve import Vulnerability

_QUERY_BYTES_MAX: Final = 4096
_STOP_POLL_S: Final = 0.05


class _Query(msgspec.Struct):
    package: Package
    version: str


def _answer(known: Mapping[Pin, Sequence[Vulnerability]], raw: bytes) -> bytes:
    query = msgspec.json.decode(raw, type=_Query)
    found = known[Pin(query.package.name, query.version)]
    entries = [{"id": one.id, "aliases": one.aliases, "summary": one.summary, "affected": []} for one in found]
    return msgspec.json.encode({"vulns": entries})


@contextmanager
def osv_endpoint(known: Mapping[Pin, Sequence[Vulnerability]]) -> Iterator[str]:
    """Serve the vulnerabilities of the given versions, and yield the URL. Any other query is an error."""
    path = f"/{secrets.token_hex(16)}/v1/query"  # other users of the host cannot guess it

    class Handler(BaseHTTPRequestHandler):
        timeout: ClassVar[float | None] = 5

        def do_POST(self) -> None:
            try:
                length = int(self.headers.get("Content-Length", "0"))
                is_valid = self.path == path and 0 < length <= _QUERY_BYTES_MAX
                body = _answer(known, self.rfile.read(length) if is_valid else b"")
            except (*UNDECODABLE, KeyError, ValueError):
                self.send_error(HTTPStatus.BAD_REQUEST)
                return
            self.send_response(HTTPStatus.OK)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object, **__: object) -> None:
            """Keep requests out of the command's output."""

    class Server(HTTPServer):
        def server_bind(self) -> None:
            """Bind without the name lookup of the base class."""
            self.socket.bind(self.server_address)

    with Server(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(_STOP_POLL_S,), daemon=True)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.socket.getsockname()[1]}{path}"
        finally:
            server.shutdown()
            thread.join()
