"""The static files of the web pages. They are public and contain no data of the volume."""

from functools import cache
from http import HTTPStatus
from importlib import resources
from typing import Final

import trio
from starlette.responses import Response

from dwfs.gateway.http.exchange import Exchange

_OWN: Final = (
    "index.html",
    "browser.css",
    "app.js",
    "api.js",
    "conflicts.js",
    "controls.js",
    "files.js",
    "paths.js",
    "preview.js",
    "share.js",
)
_SHARED: Final = ("style.css", "icon.svg", "dom.js", "figures.js")  # with the console of `dwd ui`
NAMES: Final = (*_OWN, *_SHARED)
_MEDIA_TYPES: Final = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
_HEADERS: Final = {
    "content-security-policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "form-action 'self'; frame-src 'self'; "  # a download is a form that is posted to a hidden frame
        "base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
    ),
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "referrer-policy": "no-referrer",
    "x-frame-options": "DENY",
    "cache-control": "no-cache",
}


async def handle(name: str, _: Exchange) -> Response:
    """Return one of NAMES."""
    body = await trio.to_thread.run_sync(_read, name)
    return Response(body, HTTPStatus.OK, _HEADERS, _MEDIA_TYPES[name.rpartition(".")[2]])


@cache
def _read(name: str) -> bytes:
    owner = resources.files("dwd") / "servers" / "web" if name in _SHARED else resources.files("dwfs.gateway.rest.ui")
    return (owner / "page" / name).read_bytes()
