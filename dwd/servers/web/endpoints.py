"""The HTTP endpoints of a node: /metrics, /healthz, /readyz and, on loopback, the web UI.

On a non-loopback address /metrics requires the token; readiness is public. On loopback the Host header must name the
loopback address. This prevents DNS rebinding, in which a web page reads these endpoints through the user's browser
under a name that resolves to 127.0.0.1.
"""

from collections.abc import Awaitable, Callable, Sequence
from hmac import compare_digest
from http import HTTPStatus
from typing import Final

import attrs
import trio

from dwd.model.cluster import Address
from dwd.model.errors import Overloaded
from dwd.security.audit.logins import LoginMonitor
from dwd.servers.web.dashboard import LOGIN_PATH, ROOT, WebUi
from dwd.servers.web.http import HttpRequest, HttpResponse, HttpStreamingResponse, plain
from dwd.wire.admin.audit import OK, WRONG_CREDENTIAL
from dwd.wire.metric import Reading

METRICS_PATH: Final = "/metrics"
_NO_CREDENTIAL: Final = "no-credential"  # recorded, but not a guess, so it does not count toward throttling
ALIVE_PATH: Final = "/healthz"  # the process responds
READY_PATH: Final = "/readyz"  # the node serves files
_LINK: Final = "(dashboard link)"  # principals in the audit log
_SCRAPER: Final = "(metrics token)"


@attrs.frozen
class MonitoringEndpoints:
    """The request handler for the monitoring endpoints (see dwd.servers.web.http.HttpHandler)."""

    readings: Callable[[], Sequence[Reading]]
    unready: Callable[[], Sequence[str]]  # the reasons why the node is not ready
    is_local: bool  # listening on loopback only
    token: str | None  # None: no authentication
    dashboard: WebUi | None  # None: the web UI is disabled
    logins: LoginMonitor
    before_scrape: Callable[[], Awaitable[None]]

    async def handle(self, request: HttpRequest) -> HttpResponse | HttpStreamingResponse:
        """Return the response to a request."""
        if self.is_local and not Address(_host(request), 0).is_loopback:
            return plain(HTTPStatus.MISDIRECTED_REQUEST, "invalid Host header: use localhost to reach this address")
        if request.path == ALIVE_PATH:
            return plain(HTTPStatus.OK, "alive")
        if request.path == READY_PATH:
            return self._ready()
        try:
            if self.dashboard is not None and f"{request.path}/".startswith(ROOT):
                return await self._dashboard(self.dashboard, request)
            return await self._metrics(request) if request.path == METRICS_PATH else plain(HTTPStatus.NOT_FOUND)
        except Overloaded as throttled:
            return plain(HTTPStatus.TOO_MANY_REQUESTS, str(throttled))

    def untrusted(self, client: str) -> None:
        """Record that a client had no acceptable certificate."""
        self.logins.note("metrics", "(metrics certificate)", client, WRONG_CREDENTIAL)

    async def _dashboard(self, dashboard: WebUi, request: HttpRequest) -> HttpResponse | HttpStreamingResponse:
        if request.path != LOGIN_PATH:
            return await dashboard.handle(request)
        self.logins.admit("dashboard", _LINK, request.client)
        page = await dashboard.handle(request)
        is_admitted = isinstance(page, HttpResponse) and page.status is HTTPStatus.OK
        self.logins.note("dashboard", _LINK, request.client, OK if is_admitted else WRONG_CREDENTIAL)
        return page

    def _ready(self) -> HttpResponse:
        reasons = self.unready()
        if reasons:
            return plain(HTTPStatus.SERVICE_UNAVAILABLE, f"not ready: {'; '.join(reasons)}")
        return plain(HTTPStatus.OK, "ready")

    def _may_read(self, request: HttpRequest) -> bool:
        if self.token is None:
            return True
        given = request.headers.get("authorization", "").encode("latin-1")
        is_valid = compare_digest(given, f"Bearer {self.token}".encode())
        self.logins.admit("metrics", _SCRAPER, request.client)
        if is_valid:
            self.logins.trust(_SCRAPER, request.client)
        else:
            self.logins.note("metrics", _SCRAPER, request.client, WRONG_CREDENTIAL if given else _NO_CREDENTIAL)
        return is_valid

    async def _metrics(self, request: HttpRequest) -> HttpResponse:
        """Collect the readings without yielding, then render them in a worker thread."""
        if not self._may_read(request):
            return attrs.evolve(plain(HTTPStatus.UNAUTHORIZED), headers=(("WWW-Authenticate", "Bearer"),))
        await self.before_scrape()
        readings, accept = self.readings(), request.headers.get("accept", "")
        body, kind = await trio.to_thread.run_sync(_page, readings, accept)
        return HttpResponse(HTTPStatus.OK, body, kind)


def _page(readings: Sequence[Reading], accept: str) -> tuple[bytes, str]:
    from dwd.servers.web.metrics_page import metrics_page  # noqa: PLC0415 - slow to import

    return metrics_page(readings, accept)


def _host(request: HttpRequest) -> str:
    """Return the Host header without the port."""
    host = request.headers.get("host", "")
    return host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
