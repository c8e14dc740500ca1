"""One request as its handler sees it: the headers, the body, the caller and the audit event."""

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
from starlette.types import Receive, Scope, Send

from dwd.codec.access_token import user_key_of
from dwd.model.errors import NotPermitted, Refusal
from dwd.model.proxies import FORWARDED_FOR
from dwd.model.throttle import UNKNOWN_PRINCIPAL
from dwd.model.validation import InvalidInput, Reason, parse_query, parse_text
from dwd.system.host.admin_client import AdminClient
from dwd.wire.admin.audit import OK, GatewayEvent
from dwd.wire.admin.users import CredentialReport
from dwfs.gateway.auditor import PATH_BYTES_MAX, Auditor, now_ms
from dwfs.gateway.authentication import Authenticator
from dwfs.gateway.filesystem import FileSystem
from dwfs.gateway.metrics import GatewayMetrics
from dwfs.gateway.options import GatewayOptions
from dwfs.gateway.sessions import Sessions

_REQUEST_ID_BYTES: Final = 8
_ANONYMOUS_BYTES_MAX: Final = 256  # of a path in the audit log, so that anonymous clients cannot fill it quickly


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
        self.headers: dict[str, str] = {}  # repeated fields are joined with commas
        for raw_name, raw_value in scope["headers"]:
            name, value = raw_name.decode("latin-1"), raw_value.decode("latin-1")
            self.headers[name] = f"{self.headers[name]},{value}" if name in self.headers else value
        self.client = backend.options.trusted_proxies.client(scope["client"][0], self.headers.get(FORWARDED_FOR, ""))
        self.cors_headers: Mapping[str, str] = {}  # for the response
        self._raw_query: bytes = scope["query_string"]
        self._receive = receive
        self._caller: CredentialReport | None = None
        # The fields of the request's audit event. Handlers fill them in as they become known.
        self.api = api
        self.user = self.principal = ""
        self.is_link = False  # the credential is a presigned URL
        self.action = self.method.lower()[:32]
        self.path = self.target = b""
        self.detail: dict[str, str] = {}
        # For the service level objectives: whether the duration depends on the data, and since when the client waits.
        self.is_bulk = False
        self.waits_since = trio.current_time()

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

    def claim(self, access_key: str, *, is_link: bool = False) -> None:
        """Note the credential that is about to be checked. Raises InvalidInput if it is throttled."""
        self.is_link = is_link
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
        self.resources.enter_context(self.backend.authenticator.admit(user, is_link=self.is_link))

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
            self.waits_since = trio.current_time()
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
