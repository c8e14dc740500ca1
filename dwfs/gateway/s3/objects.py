"""S3 operations on single objects: get, put and copy."""

import errno
import os
import re
from collections.abc import Mapping
from contextlib import aclosing
from typing import Final

import attrs
from starlette.responses import Response

from dwd.model.errors import NamespaceRefusal
from dwd.model.inode import Inode
from dwd.model.validation import percent_decode
from dwfs.gateway.core import s3_xml
from dwfs.gateway.core.checksums import ALGORITHMS, HEADER_PREFIX, Digest, encoded, parse_algorithm
from dwfs.gateway.core.conditions import Conditions, PreconditionFailed
from dwfs.gateway.core.s3_errors import S3Error, not_implemented
from dwfs.gateway.core.s3_xml import Field
from dwfs.gateway.core.versions import content_version
from dwfs.gateway.http.digests import hashed
from dwfs.gateway.http.downloads import download
from dwfs.gateway.s3 import metadata
from dwfs.gateway.s3.metadata import IMPLICIT, XATTR, Checksum, Metadata
from dwfs.gateway.s3.payload import Payload
from dwfs.gateway.s3.request import S3Request, xml_response
from dwfs.gateway.upload import Destination, Upload, begin_upload

COPY_SOURCE: Final = "x-amz-copy-source"
_MD5: Final = re.compile(r"[0-9a-f]{32}")


@attrs.frozen
class StoredObject:
    """A file or directory that is held until the request ends, with its metadata."""

    inode: Inode
    metadata: Metadata

    @property
    def size(self) -> int:
        """The size of the object. A directory is an empty object."""
        return self.inode.size if self.inode.is_regular else 0


async def open_object(request: S3Request) -> StoredObject:
    """Return the object that a request names, if the user may read it."""
    location = await request.find()
    if location is not None:
        inode = location.existing
        request.exchange.resources.enter_context(request.files.hold(inode))
        await request.files.require(request.user, inode, os.R_OK)
        stored = await metadata.load(request.files, inode)
        if inode.is_regular or (inode.is_directory and not stored.implicit):
            return StoredObject(inode, stored)
    raise S3Error("NoSuchKey", "the key does not exist")


async def get_object(request: S3Request) -> Response:
    """GetObject and HeadObject."""
    found, exchange = await open_object(request), request.exchange
    current = found.metadata.validators(found.inode)
    if request.count("partNumber", 1) != 1 or ("partNumber" in exchange.query and "-" in found.metadata.etag):
        raise not_implemented("reading an object by part number")
    default_type = "application/x-directory" if found.inode.is_directory else "binary/octet-stream"
    headers = {"content-type": default_type, **found.metadata.headers}
    for name in metadata.STANDARD_HEADERS:
        if (value := exchange.query.get(f"response-{name}")) is not None:
            headers[name] = value.decode("latin-1")
            if not metadata.is_header_value(headers[name]):
                raise S3Error("InvalidArgument", f"response-{name} contains a control character")
    if request.headers.get(f"{HEADER_PREFIX}mode", "").upper() == "ENABLED" and "range" not in request.headers:
        headers |= checksum_headers(found.metadata.checksum)
    return download(exchange, request.files, found.inode, current, headers)


async def get_tagging(request: S3Request) -> Response:
    """GetObjectTagging. Tags cannot be set, but the AWS CLI asks for them when it copies."""
    await open_object(request)
    return xml_response("Tagging", [("TagSet", "")])


async def put_object(request: S3Request) -> Response:
    """PutObject and CopyObject."""
    if COPY_SOURCE in request.headers:
        return await _copy_object(request)
    if "content-length" not in request.headers and "transfer-encoding" not in request.headers:
        raise S3Error("MissingContentLength", "the request needs a Content-Length header")
    headers, payload = metadata.headers_to_store(request.headers), Payload(request)
    await request.bucket_directory()
    if request.is_directory_key:
        if await payload.read(s3_xml.BYTES_MAX):
            raise S3Error("InvalidArgument", "a key that ends with a slash is a directory, and must have no content")
        await _put_directory(request, headers)
    else:
        destination = destination_of(request)
        async with begin_upload(request.files, destination) as upload:
            await payload.store(upload)
            await publish(upload, destination, Metadata(headers, etag=payload.etag, checksum=payload.checksum))
    return Response(headers={"etag": f'"{payload.etag}"', **checksum_headers(payload.checksum)})


async def _put_directory(request: S3Request, headers: dict[str, str]) -> Inode:
    files, user = request.files, request.user
    location = await files.make_parents(user, request.path, IMPLICIT)
    directory, conditions = location.inode, Conditions.parse(request.headers)
    current = Metadata(implicit=True) if directory is None else await metadata.load(files, directory)
    conditions.check_change(None if directory is None or current.implicit else current.validators(directory))
    if directory is None:
        try:
            directory = await files.make_directory(user, location.directory, location.name)
        except NamespaceRefusal as refusal:
            if refusal.number != errno.EEXIST or conditions.restricts_change:
                raise
            directory = (await files.locate(user, request.path)).existing
    if not directory.is_directory:
        raise NamespaceRefusal(errno.ENOTDIR)
    await files.require_xattr_change(user, directory)
    await files.engine.namespace.set_xattr(directory.number, XATTR, Metadata(headers).encode())
    return directory


def destination_of(request: S3Request) -> Destination:
    """Return where a request stores its object, with the request's conditions."""
    conditions = Conditions(request.headers.get("if-match"), request.headers.get("if-none-match"))

    async def check(current: Inode | None) -> None:
        if current is None and conditions.match is not None:
            raise S3Error("NoSuchKey", "If-Match requires that the key exists")
        stored = None if current is None else (await metadata.load(request.files, current)).validators(current)
        conditions.check_change(stored)

    return Destination(
        user=request.user,
        path=request.path,
        parents=True,
        parent_xattr=IMPLICIT,
        condition=check if conditions.restricts_change else None,
    )


async def publish(upload: Upload, destination: Destination, stored: Metadata) -> Inode:
    """Finish an upload and give it its name and metadata."""
    inode = await upload.finish()
    await upload.publish(destination, {XATTR: stored.bound_to(content_version(inode)).encode()})
    return inode


async def open_copy_source(request: S3Request) -> tuple[S3Request, StoredObject]:
    """Return the source of a copy, if the user may read it and it meets the request's conditions."""
    path, _, query = request.headers[COPY_SOURCE].encode("latin-1").partition(b"?")
    bucket, _, key = percent_decode(path).removeprefix(b"/").partition(b"/")
    if not key:
        raise S3Error("InvalidArgument", f"{COPY_SOURCE} must have the form BUCKET/KEY")
    if query not in {b"", b"versionId=null"}:
        raise not_implemented("object versioning")
    source = attrs.evolve(request, bucket=bucket, key=key)
    found = await open_object(source)
    if Conditions.parse(request.headers, f"{COPY_SOURCE}-").is_unmodified(found.metadata.validators(found.inode)):
        raise PreconditionFailed("the source of the copy does not meet the request's conditions")
    return source, found


async def digests_of(request: S3Request, inode: Inode, span: range, algorithm: str) -> tuple[str, Checksum | None]:
    """Read a range of a file, and return its MD5 in hex and its checksum, if an algorithm is given."""
    digests: list[Digest] = [ALGORITHMS[name]() for name in filter(None, ("MD5", algorithm))]
    async with aclosing(hashed(request.files.read(inode, span), digests)) as pieces:
        async for _ in pieces:
            pass
    return digests[0].digest().hex(), Checksum(algorithm, encoded(digests[1])) if algorithm else None


async def _copy_object(request: S3Request) -> Response:
    directive = request.headers.get("x-amz-metadata-directive", "COPY")
    if directive not in {"COPY", "REPLACE"}:
        raise S3Error("InvalidArgument", "x-amz-metadata-directive must be COPY or REPLACE")
    await request.bucket_directory()
    source, found = await open_copy_source(request)
    if (source.bucket, source.key, directive) == (request.bucket, request.key, "COPY"):
        raise S3Error("InvalidRequest", "an object can be copied to itself only to replace its metadata")
    headers = found.metadata.headers if directive == "COPY" else metadata.headers_to_store(request.headers)
    if request.is_directory_key:
        if found.size:
            raise S3Error("InvalidArgument", "a key that ends with a slash is a directory, and must have no content")
        inode, etag, checksum = await _put_directory(request, headers), metadata.EMPTY_MD5, None
    else:
        destination = destination_of(request)
        async with begin_upload(request.files, destination.for_copy_of(found.inode)) as upload:
            await upload.copy(found.inode, range(found.size))
            etag, checksum = await _digests_of_copy(request, found, await upload.finish())
            inode = await publish(upload, destination, Metadata(headers, etag=etag, checksum=checksum))
    result = [("ETag", f'"{etag}"'), ("LastModified", s3_xml.timestamp(inode.mtime)), *checksum_fields(checksum)]
    return xml_response("CopyObjectResult", result)


async def _digests_of_copy(request: S3Request, source: StoredObject, copy: Inode) -> tuple[str, Checksum | None]:
    """Return the source's digests if they hold for the copy, and otherwise compute them."""
    known, requested = source.metadata, request.headers.get(f"{HEADER_PREFIX}algorithm", "")
    algorithm = parse_algorithm(requested) if requested else ""
    now = await request.files.engine.namespace.attributes(source.inode.number)
    has_algorithm = not algorithm or (known.checksum is not None and known.checksum.algorithm == algorithm)
    if _MD5.fullmatch(known.etag) and content_version(now) == known.version and has_algorithm:
        return known.etag, known.checksum
    return await digests_of(request, copy, range(copy.size), algorithm)


def checksum_headers(checksum: Checksum | None) -> Mapping[str, str]:
    """Return the response headers that report a checksum."""
    if checksum is None:
        return {}
    return {HEADER_PREFIX + checksum.algorithm.lower(): checksum.value, f"{HEADER_PREFIX}type": checksum.kind}


def checksum_fields(checksum: Checksum | None) -> list[Field]:
    """Return the XML element that reports a checksum."""
    return [] if checksum is None else [(f"Checksum{checksum.algorithm}", checksum.value)]
