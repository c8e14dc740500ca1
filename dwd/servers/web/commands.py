"""The admin commands of the web console. They are sent to the admin socket, which checks roles and audits them.

The session cookie allows only commands that anyone who can run `dwd ui` may poll. Browsers send a cookie to every port
of a host, so everything else also needs a user's token, in a header that another origin cannot set.
"""

from http import HTTPStatus
from typing import Final, Protocol, TypeVar
from urllib.parse import unquote_to_bytes

import attrs
import msgspec

from dwd.codec.access_token import access_key_of
from dwd.model.errors import BadRequest, DwError, NotPermitted, Unauthenticated, Unreachable
from dwd.model.identity import Identity
from dwd.model.throttle import UNKNOWN_PRINCIPAL
from dwd.model.validation import check_json_depth, excerpt, parse_text
from dwd.security.audit.logins import LoginMonitor
from dwd.servers.web.http import HttpRequest, HttpResponse
from dwd.wire.admin.audit import OK, WRONG_CREDENTIAL
from dwd.wire.admin.command import AdminCommand, AnyAdminCommand, AuditClass, Permission, Request, allows
from dwd.wire.admin.protocol import Failed, failed
from dwd.wire.admin.registry import COMMANDS_BY_NAME
from dwd.wire.admin.reports import Report
from dwd.wire.admin.request_checks import check_absolute_paths
from dwd.wire.admin.users import CREDENTIAL_LOOKUP, CredentialRequest

COMMAND_HEADER: Final = "x-dwfs-command"
ARGUMENTS_HEADER: Final = "x-dwfs-arguments"  # a percent-encoded JSON object; the server accepts no bodies
CONFIRMED_HEADER: Final = "x-dwfs-confirmed"
_NAMES: Final = (
    *("alert ack", "brick replace", "heal status", "quota ls", "region ls", "scrub status"),
    *("snapshot create", "snapshot ls", "trash ls", "trash restore", "trash set", "trash status"),
    *("user add", "user ls", "user rm", "user credential add", "user credential ls", "user credential revoke"),
)
COMMANDS: Final = {name: COMMANDS_BY_NAME[name] for name in _NAMES}
_VIA: Final = "dashboard"

ReportT = TypeVar("ReportT", bound=Report)


class AdminSocket(Protocol):
    """A client of this daemon's admin socket (dwd.system.host.admin_client)."""

    async def call(
        self, command: AdminCommand[Request, ReportT], request: Request, user: str | None = None
    ) -> ReportT | Failed:
        """Run a command as the daemon's owner, or with the role of a user."""


@attrs.frozen
class ConsoleCommands:
    """The handlers for a browser that has a session. Each replies with {"report": ...} or {"error": ...}."""

    _admin: AdminSocket
    _logins: LoginMonitor

    async def sign_in(self, request: HttpRequest) -> HttpResponse:
        """Return the owner of the token, if there is one, and the commands to offer."""
        try:
            user = await self._authenticate(request)
        except DwError as error:
            return _response(failed(error))
        if user is not None:
            self._logins.note(_VIA, _principal(request), request.client, OK)
        names = [
            name for name, command in COMMANDS.items() if _is_public(command) or (user and allows(user.role, command))
        ]
        return _response({"user": user, "commands": names})

    async def run(self, request: HttpRequest) -> HttpResponse:
        """Run the command that a request names."""
        try:
            return _response(await self._run(request))
        except DwError as error:
            return _response(failed(error))

    async def _run(self, request: HttpRequest) -> Report | Failed:
        name = request.headers.get(COMMAND_HEADER, "")
        if (command := COMMANDS.get(name)) is None:
            raise BadRequest(f"the console does not offer the command {excerpt(name)}")
        arguments = _arguments(command, request)
        if _is_public(command):
            return await self._admin.call(command, arguments)
        if (user := await self._authenticate(request)) is None:
            raise NotPermitted(f"a login link is read-only; sign in with a user's token to run {name}")
        is_change = command.audit in {AuditClass.CHANGE, AuditClass.DESTRUCTIVE}
        if is_change and not getattr(arguments, "dry_run", False) and request.headers.get(CONFIRMED_HEADER) != "yes":
            raise BadRequest(f"{name} was not confirmed")
        return await self._admin.call(command, arguments, user.name)

    async def _authenticate(self, request: HttpRequest) -> Identity | None:
        """Look up the token. Nothing is cached, so a revocation applies at once."""
        if not (token := _token(request)):
            return None
        principal = _principal(request)
        self._logins.admit(_VIA, principal, request.client)
        reply = await self._admin.call(CREDENTIAL_LOOKUP, CredentialRequest(token=token))
        if not isinstance(reply, Failed):
            return reply.identity
        if reply.code != Unauthenticated.code:
            raise Unreachable(f"the token cannot be checked: {reply.message}")
        self._logins.note(_VIA, principal, request.client, WRONG_CREDENTIAL)
        raise Unauthenticated(reply.message)


def _is_public(command: AnyAdminCommand) -> bool:
    return command.permission is Permission.OBSERVE and command.audit is AuditClass.NONE


def _token(request: HttpRequest) -> str:
    return request.headers.get("authorization", "").removeprefix("Bearer ")


def _principal(request: HttpRequest) -> str:
    try:
        return access_key_of(_token(request))
    except Unauthenticated:
        return UNKNOWN_PRINCIPAL  # the lookup refuses it


def _arguments(command: AnyAdminCommand, request: HttpRequest) -> Request:
    encoded = unquote_to_bytes(request.headers.get(ARGUMENTS_HEADER, "{}"))
    check_json_depth(encoded)
    try:
        arguments = msgspec.json.decode(parse_text("the arguments", encoded), type=command.request)
    except msgspec.DecodeError as error:
        raise BadRequest(f"{command.name}: {error}") from error
    check_absolute_paths(arguments)
    return arguments


def _response(reply: object) -> HttpResponse:
    body = {"error": msgspec.structs.asdict(reply)} if isinstance(reply, Failed) else {"report": reply}
    return HttpResponse(HTTPStatus.OK, msgspec.json.encode(body), "application/json")
