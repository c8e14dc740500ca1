"""Expiring links, with which anyone can download one file with the permissions of the link's issuer.

A link is signed with the secret key of the issuer's credential, so any gateway can check it, and it ends with that
credential. It names the inode as well as the path, so that nobody can redirect it with a rename or a symbolic link.
"""

import errno
import hmac
import time
from typing import Final
from urllib.parse import unquote_to_bytes, urlencode

import msgspec
from starlette.responses import Response

from dwd.model.content_versions import content_version
from dwd.model.errors import NamespaceRefusal, Unauthenticated
from dwd.model.inode import Inode
from dwd.model.validation import VolumePath, parse_integer, parse_url_path
from dwd.wire.admin.users import CredentialReport, CredentialRequest
from dwfs.gateway.core.conditions import Validators
from dwfs.gateway.http.downloads import download
from dwfs.gateway.http.exchange import Exchange
from dwfs.gateway.rest import entries
from dwfs.gateway.rest.requests import attachment_headers

PREFIX: Final = "/link"
LIFETIME_S: Final = 3600
LIFETIME_S_MAX: Final = 7 * 86400
_CLOCK_SKEW_S: Final = 900  # between gateways
_SIGNED: Final = ("key", "expires", "file", "snapshot")


class Link(msgspec.Struct, frozen=True):
    """An expiring link. `href` is relative to the address of any gateway, and `expires` is a Unix time."""

    href: str
    expires: int


async def issue(exchange: Exchange, path: VolumePath, inode: Inode) -> Link:
    """Return a link to a file that the authenticated caller may read."""
    lifetime = parse_integer("expires", exchange.parameter("expires", str(LIFETIME_S)), 1, LIFETIME_S_MAX)
    expires = int(time.time()) + lifetime
    exchange.detail["expires"] = str(expires)
    query = {"key": exchange.principal, "expires": str(expires), "file": str(inode.number)}
    if "snapshot" in exchange.query:
        query["snapshot"] = exchange.parameter("snapshot")
    query["signature"] = _signature(await _credential(exchange, exchange.principal), path, query)
    return Link(f"{PREFIX}{entries.href_of(path).removeprefix(entries.PREFIX)}?{urlencode(query)}", expires)


async def handle(exchange: Exchange) -> Response:
    """Send the file of a valid link as an attachment. Parameters that a mail or chat program adds are ignored."""
    encoded = exchange.raw_path.removeprefix(PREFIX.encode())
    exchange.action, exchange.path = "download", unquote_to_bytes(encoded)
    path = parse_url_path(encoded)
    query: dict[str, str] = {name: exchange.parameter(name) for name in _SIGNED if name in exchange.query}
    exchange.claim(exchange.parameter("key"), is_link=True)
    issuer = await _credential(exchange, exchange.parameter("key"))
    if not hmac.compare_digest(_signature(issuer, path, query).encode(), exchange.query.get("signature", b"")):
        raise Unauthenticated("the link is incomplete or was changed")
    left_s = parse_integer("expires", exchange.parameter("expires"), 0, 1 << 62) - time.time()
    if not 0 < left_s <= LIFETIME_S_MAX + _CLOCK_SKEW_S:
        raise Unauthenticated("the link has expired; ask its sender for a new one")
    exchange.admit(issuer)
    exchange.detail["link_expires"] = query["expires"][:32]
    if "snapshot" in query:
        exchange.detail["snapshot"] = query["snapshot"][:256]
    files = await exchange.files(query.get("snapshot"))
    inode = (await files.locate(issuer.identity, path)).existing
    if str(inode.number) != query.get("file"):
        raise NamespaceRefusal(errno.ENOENT, "the shared file has been replaced")
    exchange.resources.enter_context(files.hold(inode))
    await files.require_readable(issuer.identity, inode)
    return download(
        exchange, files, inode, Validators(content_version(inode), inode.mtime), attachment_headers(path[-1])
    )


async def _credential(exchange: Exchange, access_key: str) -> CredentialReport:
    return await exchange.backend.authenticator.lookup(CredentialRequest(access_key=access_key), exchange.client)


def _signature(issuer: CredentialReport, path: VolumePath, query: dict[str, str]) -> str:
    signed = msgspec.msgpack.encode(("dwfs link", path, [query.get(name) for name in _SIGNED]))
    return hmac.digest(issuer.secret_key.encode(), signed, "sha256").hex()
