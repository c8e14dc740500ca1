"""The routes /v1/admin/..., generated from the registry of admin commands. The daemon checks the caller's role."""

from typing import Final

import msgspec
from starlette.responses import Response

from dwd.model.errors import NotPermitted
from dwd.model.validation import InvalidInput, Reason, check_json_depth, parse_boolean, parse_text
from dwd.wire.admin.command import AnyAdminCommand, AuditClass, Request, allows
from dwd.wire.admin.parameters import parameters
from dwd.wire.admin.protocol import CALL_BYTES_MAX, Failed
from dwd.wire.admin.registry import COMMANDS_BY_NAME
from dwd.wire.admin.request_checks import check_absolute_paths
from dwfs.gateway.http.exchange import Exchange
from dwfs.gateway.rest.problems import failure_response
from dwfs.gateway.rest.requests import accept_parameters, authenticate, flag, json_response

PREFIX: Final = "/v1/admin"
CONFIRMATION: Final = "yes"
# These run in the `dwd` command itself, or need a shell on the daemon's host.
_COMMAND_LINE_ONLY: Final = (
    *("stop", "config check", "init", "join", "recover", "node set-address", "ui", "debug bundle"),
    *("metrics write", "metrics certificate", "schedule add", "backup ", "drill ", "runbook "),
    *("upgrade preflight", "upgrade start", "upgrade rollback", "audit export", "audit sink add"),
    "alert receiver add",
    *("cve ", "sbom", "key generate", "key rotate", "conflict extract"),
    "sql",  # has its own route, which keeps queries out of URLs
)
COMMANDS: Final = tuple(
    command for name, command in COMMANDS_BY_NAME.items() if not name.startswith(_COMMAND_LINE_ONLY)
)


def path_of(command: AnyAdminCommand) -> str:
    """Return the URL path of a command."""
    return "/".join((PREFIX, *command.words))


def is_safe(command: AnyAdminCommand) -> bool:
    """Return whether a command changes nothing, and so also accepts GET."""
    return command.audit in {AuditClass.NONE, AuditClass.READ}


async def handle(command: AnyAdminCommand, exchange: Exchange) -> Response:
    """Run a command on behalf of the caller. GET has its arguments in the query, and POST in a JSON object."""
    exchange.action, exchange.is_bulk = f"admin {command.name}", True
    user = await authenticate(exchange)
    if not allows(user.role, command):
        raise NotPermitted(f"the role '{user.role}' may not run '{command.name}'")
    request = await _from_body(command, exchange) if exchange.method == "POST" else _from_query(command, exchange)
    check_absolute_paths(request)
    if request.endangers and not flag(exchange, CONFIRMATION):
        raise InvalidInput(
            Reason.MALFORMED, f"{command.name} {request.risk}; add ?{CONFIRMATION}=true to proceed, or set dry_run"
        )
    reply = await exchange.backend.admin.call(command, request, user.name)
    return failure_response(exchange, reply) if isinstance(reply, Failed) else json_response(reply)


async def _from_body(command: AnyAdminCommand, exchange: Exchange) -> Request:
    accept_parameters(exchange, (CONFIRMATION,))
    body = await exchange.body(CALL_BYTES_MAX)
    check_json_depth(body)
    try:
        return msgspec.json.decode(parse_text("the body", body).removeprefix("\ufeff") or "{}", type=command.request)
    except msgspec.DecodeError as error:
        raise InvalidInput(Reason.MALFORMED, f"{command.name}: {error}") from error


def _from_query(command: AnyAdminCommand, exchange: Exchange) -> Request:
    fields = {field.name: field for field in parameters(command.request)}
    accept_parameters(exchange, fields)
    given: dict[str, object] = {}
    for name in exchange.query:
        values = [parse_text(name, value) for key, value in exchange.query_items if key == name]
        if fields[name].kind is bool:
            given[name] = parse_boolean(name, values[-1])
        else:
            given[name] = values if fields[name].many else values[-1]
    try:
        return msgspec.convert(given, command.request, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidInput(Reason.MALFORMED, f"{command.name}: {error}") from error
