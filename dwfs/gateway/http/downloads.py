"""The response to a GET or HEAD of a file, which REST and S3 have in common."""

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from http import HTTPStatus

from starlette.responses import Response

from dwd.model.inode import Inode
from dwfs.gateway.core.conditions import Conditions, PreconditionFailed, Validators, select_range
from dwfs.gateway.core.versions import content_version
from dwfs.gateway.filesystem import FileSystem
from dwfs.gateway.http.exchange import Exchange, FileResponse


def download(
    exchange: Exchange, files: FileSystem, inode: Inode, current: Validators, headers: Mapping[str, str]
) -> Response:
    """Return a held file, or the part that the request selects. Raises PreconditionFailed, RangeNotSatisfiable."""
    if Conditions.parse(exchange.headers).is_unmodified(current):
        return Response(status_code=HTTPStatus.NOT_MODIFIED, headers=current.headers())
    size = inode.size if inode.is_regular else 0
    span = select_range(exchange.headers, current, size)
    is_pinned = exchange.headers.get("if-match", "*") != "*" or (span is not None and "if-range" in exchange.headers)
    return part_of(files, inode, span, {**headers, **current.headers()}, is_pinned=is_pinned)


def part_of(
    files: FileSystem, inode: Inode, span: range | None, headers: Mapping[str, str], *, is_pinned: bool = False
) -> Response:
    """Return a range of a held file, or all of it. With `is_pinned`, the response fails if the file changes."""
    status, head = HTTPStatus.OK, {**headers, "accept-ranges": "bytes"}
    if span is None:
        span = range(inode.size if inode.is_regular else 0)
    else:
        status, head["content-range"] = HTTPStatus.PARTIAL_CONTENT, f"bytes {span.start}-{span.stop - 1}/{inode.size}"
    head["content-length"] = str(len(span))
    return FileResponse(status, head, _read_version(files, inode, span) if is_pinned else files.read(inode, span))


async def _read_version(files: FileSystem, inode: Inode, span: range) -> AsyncGenerator[memoryview, None]:
    """Yield a range of a file, but withhold each piece that was read after a mount had written to the file."""
    async with aclosing(files.read(inode, span)) as pieces:
        async for piece in pieces:
            if content_version(await files.engine.namespace.attributes(inode.number)) != content_version(inode):
                raise PreconditionFailed("the file changed while it was being read")
            yield piece
