"""What all REST handlers do: authenticate the caller, check the query, and encode JSON."""

from collections.abc import Collection, Mapping
from http import HTTPStatus
from urllib.parse import quote

import msgspec
from starlette.responses import Response

from dwd.codec.access_token import access_key_of
from dwd.model.errors import Unauthenticated
from dwd.model.identity import Identity
from dwd.model.validation import InvalidInput, Reason, excerpt, parse_boolean
from dwd.wire.admin.users import CredentialRequest
from dwfs.gateway.http.exchange import Exchange


async def authenticate(exchange: Exchange) -> Identity:
    """Return the owner of the request's bearer token. Raises Unauthenticated."""
    scheme, _, token = exchange.headers.get("authorization", "").partition(" ")
    if scheme.lower() != "bearer":
        raise Unauthenticated("send a token from `dwd user add` in the header `Authorization: Bearer TOKEN`")
    return await authenticate_token(exchange, token.strip())


async def authenticate_token(exchange: Exchange, token: str) -> Identity:
    """Return the owner of a token. Raises Unauthenticated, or InvalidInput if the attempt is throttled."""
    exchange.claim(_claimed_key(token))
    found = await exchange.backend.authenticator.lookup(CredentialRequest(token=token), exchange.client)
    exchange.admit(found)
    return found.identity


def _claimed_key(token: str) -> str:
    try:
        return access_key_of(token)
    except Unauthenticated:
        return ""  # the lookup refuses it


def accept_parameters(exchange: Exchange, known: Collection[str]) -> None:
    """Raise InvalidInput for any other query parameter, since ignoring a misspelled one could do harm."""
    for name in exchange.query:
        if name not in known:
            valid = f"valid here: {', '.join(known)}" if known else "this request takes none"
            raise InvalidInput(Reason.MALFORMED, f"unknown query parameter {excerpt(name)}; {valid}")


def flag(exchange: Exchange, name: str, *, default: bool = False) -> bool:
    """Return a Boolean query parameter."""
    return parse_boolean(name, exchange.parameter(name)) if name in exchange.query else default


def json_response(value: object, status: int = HTTPStatus.OK, headers: Mapping[str, str] | None = None) -> Response:
    """Return a JSON response that must not be cached."""
    head = {"cache-control": "no-store", **(headers or {})}
    return Response(msgspec.json.encode(value), status, head, "application/json")


def attachment_headers(name: bytes) -> dict[str, str]:
    """Return the headers that make a browser save a file. It must never be rendered in the origin that holds tokens."""
    return {
        "content-type": "application/octet-stream",
        "content-security-policy": "sandbox allow-downloads",
        "cache-control": "no-store",
        "content-disposition": f"attachment; filename*=UTF-8''{quote(name.decode(errors='replace'), safe='')}",
    }
