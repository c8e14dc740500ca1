"""The response to a GET or HEAD of a file, which REST and S3 have in common."""

from collections.abc import Mapping
from http import HTTPStatus

from starlette.responses import Response

from dwd.model.inode import Inode
from dwfs.gateway.core.conditions import Conditions, Validators, select_range
from dwfs.gateway.filesystem import FileSystem
from dwfs.gateway.http.exchange import Exchange, FileResponse


def download(
    exchange: Exchange, files: FileSystem, inode: Inode, current: Validators, headers: Mapping[str, str]
) -> Response:
    """Return a held file, or the part that the request selects. Raises PreconditionFailed, RangeNotSatisfiable."""
    if Conditions.parse(exchange.headers).is_unmodified(current):
        return Response(status_code=HTTPStatus.NOT_MODIFIED, headers=current.headers())
    size = inode.size if inode.is_regular else 0
    return part_of(files, inode, select_range(exchange.headers, current, size), {**headers, **current.headers()})


def part_of(files: FileSystem, inode: Inode, span: range | None, headers: Mapping[str, str]) -> Response:
    """Return a range of a held file, or all of it."""
    status, head = HTTPStatus.OK, {**headers, "accept-ranges": "bytes"}
    if span is None:
        span = range(inode.size if inode.is_regular else 0)
    else:
        status, head["content-range"] = HTTPStatus.PARTIAL_CONTENT, f"bytes {span.start}-{span.stop - 1}/{inode.size}"
    head["content-length"] = str(len(span))
    return FileResponse(status, head, files.read(inode, span))
