"""Downloads that the browser streams to disk.

A navigation cannot carry an Authorization header, and a URL is recorded in logs and in the history. The page therefore
posts a form that contains the token. The gateway keeps no state for this, so any gateway can serve the request.
"""

from typing import Final
from urllib.parse import unquote_to_bytes

from starlette.responses import Response

from dwd.model.errors import Unauthenticated
from dwd.model.units import KIB
from dwd.model.validation import parse_query, parse_text, parse_url_path
from dwfs.gateway.http.downloads import part_of
from dwfs.gateway.http.exchange import Exchange
from dwfs.gateway.rest.requests import accept_parameters, attachment_headers, authenticate_token

PREFIX: Final = "/ui/download"
_FORM_BYTES_MAX: Final = 1 * KIB


async def handle(exchange: Exchange) -> Response:
    """Send a file as an attachment, if the owner of the form's token may read it."""
    exchange.action, exchange.path = "download", unquote_to_bytes(exchange.raw_path.removeprefix(PREFIX.encode()))
    form = dict(parse_query(await exchange.body(_FORM_BYTES_MAX)))
    if "token" not in form:
        raise Unauthenticated("send a token from `dwd user add` in the form field `token`")
    user = await authenticate_token(exchange, parse_text("token", form["token"]))
    accept_parameters(exchange, ("snapshot",))
    path = parse_url_path(exchange.raw_path.removeprefix(PREFIX.encode()))
    if "snapshot" in exchange.query:
        exchange.detail["snapshot"] = exchange.parameter("snapshot")[:256]
    files = await exchange.files(exchange.parameter("snapshot") if "snapshot" in exchange.query else None)
    inode = (await files.locate(user, path)).existing
    exchange.resources.enter_context(files.hold(inode))
    await files.require_readable(user, inode)
    return part_of(files, inode, None, attachment_headers(path[-1]))
