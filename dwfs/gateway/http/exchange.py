"""The handling that every request gets: framing checks, a request id, error responses and metrics."""

import errno
import logging
import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, aclosing
from functools import cached_property
from http import HTTPStatus
from typing import Final, TypeAlias

import attrs
import trio
from msgspec.structs import replace
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dwd.codec.access_token import user_key_of
from dwd.model.errors import DwError, Fault, NamespaceRefusal, NoSpace, NotPermitted, Refusal, Unauthenticated
from dwd.model.request_id import REQUEST_ID
from dwd.model.throttle import UNKNOWN_PRINCIPAL
from dwd.model.validation import InvalidInput, Reason, parse_query, parse_text
from dwd.wire.admin.audit import OK, THROTTLED, WRONG_CREDENTIAL, GatewayEvent
from dwd.wire.admin.users import CredentialReport
from dwfs.gateway.admin_client import AdminClient
from dwfs.gateway.auditor import PATH_BYTES_MAX, Auditor, now_ms
from dwfs.gateway.authentication import Authenticator
from dwfs.gateway.core.s3_errors import S3Error
from dwfs.gateway.filesystem import FileSystem
from dwfs.gateway.metrics import GatewayMetrics
from dwfs.gateway.options import GatewayOptions
from dwfs.gateway.sessions import Sessions

_METHODS: Final = frozenset({"GET", "HEAD", "PUT", "POST", "DELETE"})
_REQUEST_ID_BYTES: Final = 8
_ANONYMOUS_BYTES_MAX: Final = 256  # of a path in the audit log, so that strangers cannot fill it quickly
_PROBES: Final = frozenset({b"/healthz", b"/readyz", b"/metrics"})  # polled, and therefore not audited
_AUTHORIZATION_FAILURES: Final = {
    HTTPStatus.UNAUTHORIZED.value: "unauthenticated",
    HTTPStatus.FORBIDDEN.value: "not-permitted",
}

log = logging.getLogger("dwfs.gateway")


class InternalError(Fault):
    """The gateway has a bug. Its log has the traceback."""

    code = "bug"


class NoRoute(Refusal):
    """The gateway has no such URL, or the URL does not support the method."""

    code = "no-route"

    def __init__(self, status: int, headers: Mapping[str, str]) -> None:
        super().__init__(f"{HTTPStatus(status).phrase}; /openapi.json describes the interface")
        self.status, self.headers = status, headers


class LoginThrottled(InvalidInput):
    """The credential was not checked, because too many attempts have failed."""


@attrs.frozen
class Backend:
    """The services that requests use."""

    options: GatewayOptions
    sessions: Sessions
    authenticator: Authenticator
    admin: AdminClient
    metrics: GatewayMetrics
    auditor: Auditor


class Exchange:
    """One request, and the resources that it holds until its response has been sent."""

    def __init__(self, backend: Backend, scope: Scope, receive: Receive, resources: AsyncExitStack, api: str) -> None:
        self.id = secrets.token_hex(_REQUEST_ID_BYTES)
        self.backend = backend
        self.resources = resources
        self.method: str = scope["method"]
        self.raw_path: bytes = scope["raw_path"]
        self.client: str = scope["client"][0]
        self.headers: dict[str, str] = {}  # repeated fields are joined with commas
        for raw_name, raw_value in scope["headers"]:
            name, value = raw_name.decode("latin-1"), raw_value.decode("latin-1")
            self.headers[name] = f"{self.headers[name]},{value}" if name in self.headers else value
        self._raw_query: bytes = scope["query_string"]
        self._receive = receive
        self._caller: CredentialReport | None = None
        # What the audit log says about the request. Handlers fill it in as they learn it.
        self.api = api
        self.user = self.principal = ""
        self.action = self.method.lower()[:32]
        self.path = self.target = b""
        self.detail: dict[str, str] = {}

    @cached_property
    def query_items(self) -> list[tuple[str, bytes]]:
        """The query parameters in order. Raises InvalidInput."""
        return parse_query(self._raw_query)

    @cached_property
    def query(self) -> dict[str, bytes]:
        """The query parameters by name. Raises InvalidInput."""
        return dict(self.query_items)

    def parameter(self, name: str, default: str = "") -> str:
        """Return a query parameter as text. Raises InvalidInput."""
        return parse_text(name, self.query[name]) if name in self.query else default

    def event(self, outcome: str = OK, status: int = 0) -> GatewayEvent:
        """Return the audit event for this request. It has no query, which may hold a signature."""
        detail = {"request": self.id, **self.detail}
        if status:
            detail["status"] = str(status)
        if self.principal:
            detail["principal"] = self.principal
        if not self.path:
            detail["url"] = self.raw_path[:_ANONYMOUS_BYTES_MAX].decode("latin-1")
        limit = PATH_BYTES_MAX if self.user else _ANONYMOUS_BYTES_MAX
        paths = (self.path[:limit], self.target[:limit])
        return GatewayEvent(now_ms(), "access", self.api, self.action, outcome, self.user, self.client, *paths, detail)

    def login_event(self, outcome: str) -> GatewayEvent:
        """Return the audit event for a failure to authenticate."""
        detail = {"request": self.id, "principal": self.principal or UNKNOWN_PRINCIPAL}
        return GatewayEvent(now_ms(), "auth", self.api, "login", outcome, source=self.client, detail=detail)

    def claim(self, access_key: str) -> None:
        """Note the credential that is about to be checked. Raises InvalidInput if it is throttled."""
        self.principal = access_key if user_key_of(access_key) else UNKNOWN_PRINCIPAL
        if self.backend.auditor.throttle.refuses(self.principal, self.client, trio.current_time()):
            raise LoginThrottled(Reason.RATE, "too many attempts to authenticate from this address have failed")

    def admit(self, caller: CredentialReport) -> None:
        """Count this request against the limits of its authenticated user. Raises NotPermitted, InvalidInput."""
        user = caller.identity
        self._caller, self.user = caller, user.name
        if caller.requires_tls and self.backend.options.tls_cert is None:
            raise NotPermitted("a compliance profile requires TLS, which this gateway does not use")
        self.backend.auditor.throttle.trust(self.principal, self.client)
        self.resources.enter_context(self.backend.authenticator.admit(user))

    async def authorize_files(self) -> None:
        """On a protected volume, require a grant, and record the request durably before it touches any file.

        Raises:
            NotPermitted: the user has no grant.
            Unreachable, Overloaded: the request could not be recorded.
        """
        if self._caller is None or not self._caller.is_protected:
            return
        if not self._caller.is_granted:
            raise NotPermitted(
                f"this volume holds protected data, and user {self.user!r} has no valid grant; an administrator can "
                "give one with `dwd compliance grant`"
            )
        event = self.event()
        await self.backend.auditor.record_durably(replace(event, detail={**event.detail, "stage": "authorized"}))

    async def files(self, snapshot: str | None = None) -> FileSystem:
        """Return the files of the volume or of a snapshot. Describe the request first: see authorize_files()."""
        await self.authorize_files()
        return await self.resources.enter_async_context(self.backend.sessions.use(snapshot))

    async def stream(self, limit: int) -> AsyncGenerator[bytes, None]:
        """Yield the request body. Raises InvalidInput beyond `limit` bytes, or ConnectionResetError."""
        too_large = InvalidInput(Reason.TOO_LARGE, f"the body of this request is limited to {limit} bytes")
        if int(self.headers.get("content-length", "0")) > limit:
            raise too_large
        while True:
            message = await self._receive()
            if message["type"] == "http.disconnect":
                raise ConnectionResetError
            if (limit := limit - len(message["body"])) < 0:
                raise too_large
            if message["body"]:
                yield message["body"]
            if not message["more_body"]:
                return

    async def body(self, limit: int) -> bytes:
        """Return the whole request body. Raises as `stream` does."""
        return b"".join([piece async for piece in self.stream(limit)])


Handler: TypeAlias = Callable[[Exchange], Awaitable[Response]]


def endpoint(handler: Handler) -> Callable[[Request], Awaitable[Response]]:
    """Adapt a handler for a Starlette route."""

    async def handle(request: Request) -> Response:
        return await handler(request.scope["exchange"])

    return handle


async def no_route(_: Scope, __: Receive, ___: Send) -> None:
    """Refuse a request that matches no route."""
    raise HTTPException(HTTPStatus.NOT_FOUND)


class FileResponse(Response):
    """A streamed response. Its head is sent with the first piece, so that an early failure gets an error status."""

    def __init__(self, status: int, headers: Mapping[str, str], pieces: AsyncGenerator[memoryview, None]) -> None:
        super().__init__(status_code=status, headers=headers)
        self._pieces = pieces

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:  # noqa: ARG002
        """Send the response."""
        async with aclosing(self._pieces) as pieces:
            piece = None if scope["method"] == "HEAD" else await anext(pieces, None)
            await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
            while piece is not None:
                await send({"type": "http.response.body", "body": piece, "more_body": True})
                piece = await anext(pieces, None)
        await send({"type": "http.response.body", "body": b""})


@attrs.frozen
class Boundary:
    """The outermost ASGI layer of an interface."""

    _api: str
    _backend: Backend
    _app: ASGIApp
    _render: Callable[[Exchange, DwError], Response]  # the interface's error response
    _id_header: bytes

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a request."""
        began, status, metrics = trio.current_time(), 0, self._backend.metrics

        async def respond(message: Message) -> None:
            nonlocal status
            if message["type"] == "http.response.start":
                common = ((self._id_header, exchange.id.encode()), (b"x-content-type-options", b"nosniff"))
                status, message["headers"] = message["status"], [*message["headers"], *common]
            await send(message)

        async with AsyncExitStack() as resources:
            scope["exchange"] = exchange = Exchange(self._backend, scope, receive, resources, self._api)
            scope["app"] = self  # makes Starlette raise its 405 instead of answering it
            REQUEST_ID.set(exchange.id)
            outcome = "interrupted"
            try:
                error = await self._attempt(exchange, scope, receive, respond)
                outcome = _outcome(error, status)
                if error is not None and not exchange.user:
                    await self._audit_login(exchange, error, outcome)
                if error is not None and status:
                    log.warning("a response was cut off: %s", error)
                elif error is not None:
                    await self._failure(exchange, error)(scope, receive, respond)
            except ConnectionResetError:
                log.debug("the client disconnected")
            finally:
                if self._api != "rest" or exchange.raw_path not in _PROBES:
                    self._backend.auditor.record(exchange.event(outcome, status))
        metrics.requests.labels(self._api, exchange.method if exchange.method in _METHODS else "other", status).inc()
        metrics.duration.labels(self._api).observe(trio.current_time() - began)

    async def _audit_login(self, exchange: Exchange, error: DwError, outcome: str) -> None:
        """Record a failure to authenticate. Only a wrong credential counts toward throttling."""
        auditor = self._backend.auditor
        if exchange.principal and outcome in {Unauthenticated.code, "SignatureDoesNotMatch"}:
            await auditor.record_failure(exchange.login_event(WRONG_CREDENTIAL))
        elif isinstance(error, Unauthenticated):
            auditor.record(exchange.login_event("no-credential"))
        elif isinstance(error, LoginThrottled) or (isinstance(error, S3Error) and outcome != "NotImplemented"):
            auditor.record(exchange.login_event(outcome))

    async def _attempt(self, exchange: Exchange, scope: Scope, receive: Receive, send: Send) -> DwError | None:
        if "content-length" in exchange.headers and "transfer-encoding" in exchange.headers:
            return InvalidInput(Reason.MALFORMED, "a request must not have both Content-Length and Transfer-Encoding")
        try:
            await self._app(scope, receive, send)
        except DwError as error:
            return error
        except HTTPException as error:
            return NoRoute(error.status_code, error.headers or {})
        except ConnectionResetError:
            raise
        except Exception:
            log.exception("internal error in a %s request", self._api)
            return InternalError(f"internal error; search the gateway's log for request {exchange.id}")
        return None

    def _failure(self, exchange: Exchange, error: DwError) -> Response:
        response, metrics = self._render(exchange, error), self._backend.metrics
        if isinstance(error, InvalidInput):
            metrics.reject(self._api, error.reason, exchange.client)
        elif response.status_code in _AUTHORIZATION_FAILURES:
            metrics.reject(self._api, _AUTHORIZATION_FAILURES[response.status_code], exchange.client)
        elif response.status_code == HTTPStatus.BAD_REQUEST:
            metrics.reject(self._api, Reason.MALFORMED, exchange.client)
        elif isinstance(error, Fault | NoSpace):
            log.warning("a request failed: %s", error)
        elif isinstance(error, NamespaceRefusal) and response.status_code == HTTPStatus.INTERNAL_SERVER_ERROR:
            log.warning("a request failed with an I/O error")
        if "transfer-encoding" in exchange.headers:
            response.headers["connection"] = "close"
        return response


def _outcome(error: DwError | None, status: int) -> str:
    if error is None:
        return OK if status < HTTPStatus.BAD_REQUEST else "failed"
    if isinstance(error, LoginThrottled):
        return THROTTLED
    if isinstance(error, NamespaceRefusal):
        return errno.errorcode[error.number]
    return error.s3_code if isinstance(error, S3Error) else error.code
