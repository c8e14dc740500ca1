"""The handlers of /v1/fs/{path}."""

import errno
import hashlib
import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing
from http import HTTPStatus
from typing import Final
from urllib.parse import unquote_to_bytes

import attrs
from starlette.responses import Response

from dwd.model.content_versions import content_version
from dwd.model.errors import NamespaceRefusal
from dwd.model.identity import Identity
from dwd.model.inode import Inode
from dwd.model.upload_names import is_upload_area
from dwd.model.validation import InvalidInput, Reason, VolumePath, excerpt, parse_integer, parse_path, parse_url_path
from dwfs.gateway.core.checksums import Digest, encoded
from dwfs.gateway.core.conditions import Conditions, PreconditionFailed, Validators
from dwfs.gateway.core.creation import ModeRequest
from dwfs.gateway.filesystem import FileSystem, Location
from dwfs.gateway.http.digests import hashed
from dwfs.gateway.http.downloads import download
from dwfs.gateway.http.exchange import Exchange
from dwfs.gateway.rest import links
from dwfs.gateway.rest.entries import PREFIX, Listing, entry_of, href_of
from dwfs.gateway.rest.requests import accept_parameters, authenticate, flag, json_response
from dwfs.gateway.upload import Destination, Upload, begin_upload

PAGE_ENTRIES_MAX: Final = 1000
_CURSOR_MAX: Final = (1 << 63) - 1
_MODE: Final = re.compile(r"0?[01]?[0-7]{3}")
_DIGEST: Final = re.compile(r"(sha-256|sha-512)=:([^:]*):")
_ACTIONS: Final = {"GET": "read", "HEAD": "stat", "PUT": "write", "POST": "post", "DELETE": "delete"}
_FILE_HEADERS: Final = {
    "content-type": "application/octet-stream",
    "content-security-policy": "sandbox",
    "cache-control": "private, no-cache",
    "x-dwfs-type": "file",
}


@attrs.frozen
class _Request:
    exchange: Exchange
    user: Identity
    files: FileSystem
    path: VolumePath

    async def locate(self, *, follow: bool = True) -> Location:
        location = await self.files.locate(self.user, self.path, follow=follow)
        if self.names_directory and location.inode is not None and not location.inode.is_directory:
            raise NamespaceRefusal(errno.ENOTDIR, "the path ends with a slash")
        return location

    @property
    def names_directory(self) -> bool:
        return self.exchange.raw_path.endswith(b"/")


@attrs.frozen
class _Operation:
    perform: Callable[[_Request], Awaitable[Response]]
    parameters: tuple[str, ...]


async def handle(exchange: Exchange) -> Response:
    """Handle a request for a path."""
    exchange.path = unquote_to_bytes(exchange.raw_path.removeprefix(PREFIX.encode())) or b"/"
    exchange.action = _ACTIONS[exchange.method]
    user = await authenticate(exchange)
    path = parse_url_path(exchange.raw_path.removeprefix(PREFIX.encode()))
    method, name = "GET" if exchange.method == "HEAD" else exchange.method, exchange.parameter("op")
    if method == "PUT" and exchange.raw_path.endswith(b"/") and not name:
        method, name = "POST", "mkdir"
    if (operation := _OPERATIONS[method].get(name)) is None:
        valid = ", ".join(filter(None, _OPERATIONS[method])) or "none"
        raise InvalidInput(Reason.MALFORMED, f"{method} does not support op={excerpt(name)}; valid values: {valid}")
    _describe(exchange, name)
    if method != "GET" and "snapshot" in exchange.query:
        raise NamespaceRefusal(errno.EROFS, "a snapshot cannot be changed")
    accept_parameters(exchange, ("op", *operation.parameters))
    if method == "POST":
        await exchange.body(0)
    files = await exchange.files(exchange.parameter("snapshot") if "snapshot" in exchange.query else None)
    return await operation.perform(_Request(exchange, user, files, path))


def _describe(exchange: Exchange, operation: str) -> None:
    """Complete the audit event of a request."""
    exchange.action = operation or exchange.action
    exchange.is_bulk = operation == "copy" or "recursive" in exchange.query
    if target := exchange.query.get("to"):
        exchange.target = b"/" + target.lstrip(b"/")
    for name in ("snapshot", "recursive"):
        if name in exchange.query:
            exchange.detail[name] = exchange.parameter(name)[:256]


def validators_of(inode: Inode) -> Validators:
    """Return the validators of a file."""
    return Validators(content_version(inode), inode.mtime)


async def _get(request: _Request) -> Response:
    inode = (await request.locate()).existing
    return await (_list_directory if inode.is_directory else _send_file)(request, inode)


async def _read(request: _Request) -> Response:
    return await _send_file(request, (await request.locate()).existing)


async def _list(request: _Request) -> Response:
    return await _list_directory(request, (await request.locate()).existing)


async def _send_file(request: _Request, inode: Inode) -> Response:
    request.exchange.resources.enter_context(request.files.hold(inode))
    await request.files.require_readable(request.user, inode)
    return download(request.exchange, request.files, inode, validators_of(inode), _FILE_HEADERS)


async def _list_directory(request: _Request, directory: Inode) -> Response:
    exchange = request.exchange
    exchange.action = "list"
    limit = parse_integer("limit", exchange.parameter("limit", str(PAGE_ENTRIES_MAX)), 1, _CURSOR_MAX)
    cursor = parse_integer("cursor", exchange.parameter("cursor") or "0", 0, _CURSOR_MAX)
    if not directory.is_directory:
        raise NamespaceRefusal(errno.ENOTDIR)
    await request.files.require_listing(request.user, directory)
    page = await request.files.list_page(directory, cursor, min(limit, PAGE_ENTRIES_MAX))
    visible = (entry for entry in page.entries if not is_upload_area(entry.name, entry.inode))
    entries = [entry_of((*request.path, entry.name), entry.inode) for entry in visible]
    next_cursor = None if page.complete or not page.entries else str(page.entries[-1].cookie)
    return json_response(Listing(entries, next_cursor), headers={"x-dwfs-type": "directory"})


async def _stat(request: _Request) -> Response:
    location = await request.locate(follow=flag(request.exchange, "follow", default=True))
    return json_response(entry_of(request.path, location.existing))


async def _link(request: _Request) -> Response:
    inode = (await request.locate()).existing
    await request.files.require_readable(request.user, inode)
    return json_response(await links.issue(request.exchange, request.path, inode))


async def _put(request: _Request) -> Response:
    exchange = request.exchange
    if "content-range" in exchange.headers:
        raise InvalidInput(Reason.MALFORMED, "PUT replaces the whole file, so it must not have a Content-Range")
    expected, destination = _expected_digests(exchange.headers), _destination(request, request.path)
    async with begin_upload(request.files, destination) as upload:
        body = exchange.stream(exchange.backend.options.max_upload)
        async with aclosing(hashed(body, [digest for _, digest, _ in expected])) as pieces:
            async for piece in pieces:
                await upload.write(piece)
        for header, digest, value in expected:
            if encoded(digest) != value:
                raise InvalidInput(Reason.CHECKSUM, f"the body does not match {header}; nothing was stored")
        return await _publish(upload, destination)


async def _copy(request: _Request) -> Response:
    destination, source = _destination(request, _target(request)), (await request.locate()).existing
    with request.files.hold(source):
        await request.files.require_readable(request.user, source)
        destination = destination.for_copy_of(source.mode)
        async with begin_upload(request.files, destination) as upload:
            await upload.copy(source, range(source.size))
            return await _publish(upload, destination)


async def _publish(upload: Upload, destination: Destination) -> Response:
    headers = validators_of(await upload.finish()).headers()
    if await upload.publish(destination):
        return Response(status_code=HTTPStatus.NO_CONTENT, headers=headers)
    return Response(status_code=HTTPStatus.CREATED, headers={**headers, "location": href_of(destination.path)})


def _destination(request: _Request, path: VolumePath) -> Destination:
    conditions = Conditions.parse(request.exchange.headers)

    async def check(current: Inode | None) -> None:
        conditions.check_change(None if current is None else validators_of(current))

    return Destination(
        user=request.user,
        path=path,
        mode=_mode(request.exchange),
        parents=flag(request.exchange, "parents"),
        condition=check if conditions.restricts_change else None,
    )


def _expected_digests(headers: Mapping[str, str]) -> list[tuple[str, Digest, str]]:
    """Return each digest that the client has sent: its header, a new hash, and the value in base64."""
    expected: list[tuple[str, Digest, str]] = []
    if "content-md5" in headers:
        expected.append(("Content-MD5", hashlib.md5(usedforsecurity=False), headers["content-md5"]))
    for header in ("Repr-Digest", "Content-Digest"):
        values = dict(_DIGEST.findall(headers.get(header.lower(), "")))
        if header.lower() in headers and not values:
            raise InvalidInput(Reason.MALFORMED, f"{header} must have the form sha-256=:BASE64: or sha-512=:BASE64:")
        expected += [(header, hashlib.new(name.replace("-", "")), value) for name, value in values.items()]
    return expected


async def _mkdir(request: _Request) -> Response:
    files, user, parents = request.files, request.user, flag(request.exchange, "parents")
    mode = _mode(request.exchange)
    location = await (files.make_parents(user, request.path) if parents else files.locate(user, request.path))
    if location.missing:
        raise NamespaceRefusal(errno.ENOENT, "the parent directory does not exist")
    if location.inode is None:
        try:
            created = await files.make_directory(user, location.directory, location.name, mode)
            return json_response(
                entry_of(request.path, created), HTTPStatus.CREATED, {"location": href_of(request.path)}
            )
        except NamespaceRefusal as refusal:
            if refusal.number != errno.EEXIST:
                raise
        location = await files.locate(user, request.path)
    if not (parents and location.existing.is_directory):
        raise NamespaceRefusal(errno.EEXIST)
    return json_response(entry_of(request.path, location.existing))


async def _rename(request: _Request) -> Response:
    _refuse_conditions(request, "a rename; use replace=false to keep an existing target")
    path, replace = _target(request), flag(request.exchange, "replace", default=True)
    source, target = await request.locate(follow=False), await request.files.locate(request.user, path, follow=False)
    await request.files.rename(request.user, source, target, replace=replace)
    return Response(status_code=HTTPStatus.NO_CONTENT, headers={"location": href_of(path)})


async def _delete(request: _Request) -> Response:
    files, conditions = request.files, Conditions.parse(request.exchange.headers)
    recursive, location = flag(request.exchange, "recursive"), await request.locate(follow=False)
    if location.existing.is_directory:
        _refuse_conditions(request, "the removal of a directory")
        await (files.remove_tree if recursive else files.remove_directory)(request.user, location)
        return Response(status_code=HTTPStatus.NO_CONTENT)
    await files.require_change(request.user, location)
    conditions.check_change(validators_of(location.existing))
    try:
        await files.remove(request.user, location, if_unchanged=conditions.restricts_change)
    except NamespaceRefusal as refusal:
        if refusal.number != errno.ESTALE or not conditions.restricts_change:
            raise
        raise PreconditionFailed("the file changed while the request was handled") from None
    return Response(status_code=HTTPStatus.NO_CONTENT)


def _refuse_conditions(request: _Request, description: str) -> None:
    if Conditions.parse(request.exchange.headers).restricts_change:
        raise InvalidInput(Reason.MALFORMED, f"conditional headers are not supported for {description}")


def _target(request: _Request) -> VolumePath:
    if not request.exchange.query.get("to"):
        raise InvalidInput(Reason.MALFORMED, "give the target's path from the root of the volume as to=PATH")
    return parse_path(request.exchange.query["to"])


def _mode(exchange: Exchange) -> ModeRequest:
    if "mode" not in exchange.query:
        return ModeRequest()
    if not _MODE.fullmatch(text := exchange.parameter("mode")):
        raise InvalidInput(Reason.MALFORMED, f"mode must be octal, such as 0640, and up to 1777, not {excerpt(text)}")
    return ModeRequest(mode=int(text, 8))


_OPERATIONS: Final[Mapping[str, Mapping[str, _Operation]]] = {
    "GET": {
        "": _Operation(_get, ("snapshot", "limit", "cursor")),
        "read": _Operation(_read, ("snapshot",)),
        "list": _Operation(_list, ("snapshot", "limit", "cursor")),
        "link": _Operation(_link, ("snapshot", "expires")),
        "stat": _Operation(_stat, ("snapshot", "follow")),
    },
    "PUT": {"": _Operation(_put, ("mode", "parents"))},
    "POST": {
        "mkdir": _Operation(_mkdir, ("mode", "parents")),
        "rename": _Operation(_rename, ("to", "replace")),
        "copy": _Operation(_copy, ("to", "mode", "parents")),
    },
    "DELETE": {"": _Operation(_delete, ("recursive",))},
}
