"""The web console of `dwd ui`: static files, browser login, commands and a stream of live updates.

The static files are public; node data requires a session cookie. At most LISTENERS_MAX browsers receive updates at
once, which leaves connections for other requests. Each gets at most one update per second, and fewer if building an
update takes more than 1/50 of the interval. The content security policy blocks scripts, styles and connections from
other origins.
"""

from collections.abc import Callable
from http import HTTPStatus
from importlib import resources
from typing import Final

import attrs
import msgspec
import trio

from dwd.servers.web.commands import ConsoleCommands
from dwd.servers.web.http import HttpRequest, HttpResponse, HttpStreamingResponse, plain
from dwd.servers.web.logins import SESSION_S, Logins
from dwd.servers.web.usage import UsageView
from dwd.wire.admin.overview import OverviewReport

ROOT: Final = "/ui/"
LOGIN_PATH: Final = "/ui/login"
SESSION_PATH: Final = "/ui/session"
EVENTS_PATH: Final = "/ui/events"
USAGE_PATH: Final = "/ui/usage"
USER_PATH: Final = "/ui/user"
COMMAND_PATH: Final = "/ui/command"
POST_PATHS: Final = (LOGIN_PATH, USAGE_PATH, USER_PATH, COMMAND_PATH)
LOGIN_HEADER: Final = "x-dwfs-login"  # a cross-origin page cannot send this header without CORS permission
LISTENERS_MAX: Final = 8  # further ones are refused; the server allows 32 connections
_EVERY_S: Final = 1.0
_SHARE: Final = 50
_KINDS: Final = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}
FILES: Final = (
    *("index.html", "icon.svg", "style.css", "console.css"),
    *("app.js", "charts.js", "dom.js", "figures.js", "cells.js", "states.js", "commands.js", "actions.js"),
    *("overview.js", "topology.js", "storage.js", "usage.js", "service.js", "protection.js", "measures.js"),
    *("access.js", "users.js", "security.js", "alerts.js", "trash.js"),
)
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)
_STRICT: Final = (
    ("Content-Security-Policy", _POLICY),
    ("Cross-Origin-Opener-Policy", "same-origin"),
    ("Cross-Origin-Resource-Policy", "same-origin"),
    ("Referrer-Policy", "no-referrer"),
    ("X-Frame-Options", "DENY"),
)


@attrs.define(eq=False)
class WebUi:
    """The handler for all paths under ROOT."""

    overview: Callable[[float], OverviewReport]  # includes the samples taken after the given time
    logins: Logins
    cookie: str  # cookie name; unique per node, because all ports of a host share cookies
    usage: UsageView | None = None
    commands: ConsoleCommands | None = None
    _listeners: int = attrs.field(default=0, init=False)

    async def handle(self, request: HttpRequest) -> HttpResponse | HttpStreamingResponse:
        """Return the response to a request."""
        if request.path == LOGIN_PATH:
            page: HttpResponse | HttpStreamingResponse = self._login(request)
        elif request.path == SESSION_PATH:
            page = HttpResponse(
                HTTPStatus.OK, msgspec.json.encode({"open": self._may_read(request)}), "application/json"
            )
        elif request.path == EVENTS_PATH:
            page = self._events(request)
        elif request.path == USAGE_PATH and self.usage is not None:
            caller = self._caller(request)
            page = _not_logged_in() if caller is None else await self.usage.handle(request, caller)
        elif request.path in {USER_PATH, COMMAND_PATH} and self.commands is not None:
            handler = self.commands.sign_in if request.path == USER_PATH else self.commands.run
            page = await handler(request) if self._may_read(request) else _not_logged_in()
        elif request.path == ROOT.rstrip("/"):
            page = attrs.evolve(plain(HTTPStatus.PERMANENT_REDIRECT), headers=(("Location", ROOT),))
        else:
            page = await self._file(request.path.removeprefix(ROOT) or FILES[0])
        return attrs.evolve(page, headers=(*page.headers, *_STRICT))

    async def _file(self, name: str) -> HttpResponse:
        if name not in FILES:
            return plain(HTTPStatus.NOT_FOUND)
        body = await trio.to_thread.run_sync((resources.files("dwd.servers.web") / "page" / name).read_bytes)
        return HttpResponse(HTTPStatus.OK, body, _KINDS[name.rpartition(".")[2]])

    def _login(self, request: HttpRequest) -> HttpResponse:
        session = self.logins.enter(request.headers.get(LOGIN_HEADER, "")) if _is_same_origin(request) else None
        if session is None:
            return plain(
                HTTPStatus.FORBIDDEN, "this login link has expired or was already used: run dwd ui to get a new one"
            )
        cookie = f"{self.cookie}={session}; Path={ROOT}; Max-Age={SESSION_S:.0f}; HttpOnly; SameSite=Strict"
        return attrs.evolve(plain(HTTPStatus.OK), headers=(("Set-Cookie", cookie),))

    def _events(self, request: HttpRequest) -> HttpResponse | HttpStreamingResponse:
        if not self._may_read(request):
            return _not_logged_in()
        if self._listeners >= LISTENERS_MAX:
            return plain(
                HTTPStatus.SERVICE_UNAVAILABLE, f"the limit of {LISTENERS_MAX} connected browsers has been reached"
            )
        self._listeners += 1
        event_stream = _OverviewEventStream(self.overview, _since(request))
        return HttpStreamingResponse(event_stream.part, "text/event-stream", self._on_stream_closed)

    def _on_stream_closed(self) -> None:
        self._listeners -= 1

    def _may_read(self, request: HttpRequest) -> bool:
        return self._caller(request) is not None

    def _caller(self, request: HttpRequest) -> str | None:
        pairs = (pair.strip().partition("=") for pair in request.headers.get("cookie", "").split(";"))
        callers = (
            self.logins.caller_of(value) for name, _, value in pairs if name == self.cookie and _is_same_origin(request)
        )
        return next((caller for caller in callers if caller is not None), None)


class _OverviewEventStream:
    """The event stream of one browser: each event has the current state and the samples not yet sent."""

    def __init__(self, overview: Callable[[float], OverviewReport], since: float) -> None:
        self._overview = overview
        self._since = since
        self._pause_s = 0.0

    async def part(self) -> bytes:
        """Return the next event. Its id is the last sample's time, which the browser sends when it reconnects."""
        await trio.sleep(self._pause_s)
        started = trio.current_time()
        report = self._overview(self._since)
        body = msgspec.json.encode(report)  # a single line, because JSON escapes newlines
        self._since = max((self._since, *report.samples.time[-1:]))
        self._pause_s = max(_EVERY_S, _SHARE * (trio.current_time() - started))
        return b"id: %r\ndata: %s\n\n" % (self._since, body)


def _not_logged_in() -> HttpResponse:
    return plain(HTTPStatus.UNAUTHORIZED, "not logged in: run dwd ui to get a login link")


def _since(request: HttpRequest) -> float:
    try:
        return max(0.0, float(request.headers.get("last-event-id", "0")))
    except ValueError:
        return 0.0


def _is_same_origin(request: HttpRequest) -> bool:
    """Return whether the request is same-origin or user-initiated, by a header that pages cannot forge."""
    return request.headers.get("sec-fetch-site", "none") in {"same-origin", "none"}
