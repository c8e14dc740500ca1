"""S3 multipart uploads, and the expiry of abandoned ones."""

import errno
import hashlib
import logging
import re
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import reduce
from http import HTTPStatus
from itertools import pairwise
from operator import and_
from typing import Final
from urllib.parse import quote_from_bytes
from xml.etree.ElementTree import Element

import attrs
import trio
from starlette.responses import Response
from xxhash import xxh3_128_hexdigest

from dwd.model.content_versions import content_version
from dwd.model.errors import DwError, NamespaceRefusal
from dwd.model.ids import ROOT
from dwd.model.inode import Inode
from dwd.model.units import MIB
from dwd.model.validation import InvalidInput, parse_integer
from dwd.system.runtime.background import Attempt, run_periodic
from dwfs.gateway.core import checksums, s3_xml
from dwfs.gateway.core.checksums import HEADER_PREFIX
from dwfs.gateway.core.creation import ModeRequest
from dwfs.gateway.core.s3_errors import S3Error
from dwfs.gateway.core.s3_xml import Field
from dwfs.gateway.filesystem import Location
from dwfs.gateway.http.exchange import Backend
from dwfs.gateway.s3 import metadata, objects
from dwfs.gateway.s3.listing import key_encoder
from dwfs.gateway.s3.metadata import XATTR, Checksum, Metadata
from dwfs.gateway.s3.objects import COPY_SOURCE, PARTS_MAX, StoredObject
from dwfs.gateway.s3.payload import Payload, checksum_header
from dwfs.gateway.s3.request import S3Request, owner_of, path_of_key, text_of, xml_response
from dwfs.gateway.s3.staging import StagedUpload, Staging, UploadRecord, no_such_upload, staging_user
from dwfs.gateway.upload import Upload, begin_upload, new_file

PART_BYTES_MIN: Final = 5 * MIB  # except the last part
_PAGE_MAX: Final = 1000
_SWEEP_S_MAX: Final = 3600.0
_SWEEPS_PER_EXPIRY: Final = 4
_COPY_RANGE: Final = re.compile(r"bytes=([0-9]{1,19})-([0-9]{1,19})")

log = logging.getLogger("dwfs.gateway")


@attrs.frozen
class _Multipart:
    staging: Staging
    upload: StagedUpload
    parts: Inode  # their directory


async def create_upload(request: S3Request) -> Response:
    """CreateMultipartUpload."""
    bucket, stored = await request.bucket_directory(), objects.metadata_to_store(request)
    if request.is_directory_key:
        raise S3Error("InvalidArgument", "a key that ends with a slash is a directory, and must have no content")
    algorithm = kind = ""
    if name := request.headers.get(f"{HEADER_PREFIX}algorithm"):
        algorithm = checksums.parse_algorithm(name)
        kind = checksums.multipart_type(algorithm, request.headers.get(f"{HEADER_PREFIX}type", ""))
    target = await objects.destination_of(request).locate(request.files)
    record = UploadRecord(
        request.key,
        request.user.uid,
        time.time_ns(),
        headers=stored.headers,
        algorithm=algorithm,
        checksum_type=kind,
        is_private=request.mode.is_private,
        tags=stored.tags,
    )
    upload = await Staging(request.files, bucket).create(target, record)
    echoed = {f"{HEADER_PREFIX}algorithm": algorithm, f"{HEADER_PREFIX}type": kind} if algorithm else None
    return xml_response("InitiateMultipartUploadResult", [*_names(request), ("UploadId", upload.id)], echoed)


async def upload_part(request: S3Request) -> Response:
    """UploadPart and UploadPartCopy."""
    number = parse_integer("partNumber", request.exchange.parameter("partNumber"), 1, PARTS_MAX)
    multipart = await _open(request)
    algorithm = multipart.upload.record.algorithm
    if COPY_SOURCE not in request.headers:
        payload = Payload(request, algorithm)
        async with _new_part(request, multipart) as part:
            await payload.store(part)
            await _require_access(request)  # receiving may have taken long
            await _link_part(multipart, number, part, Metadata(etag=payload.etag, checksum=payload.checksum))
        return Response(headers={"etag": f'"{payload.etag}"', **objects.checksum_headers(payload.checksum)})
    source_request, source = await objects.open_copy_source(request)
    span = _copy_range(request, source.size)
    async with _new_part(request, multipart) as part:
        if span:
            await part.copy(source.inode, span)
        inode = await part.finish()
        etag, checksum = await objects.digests_of(request, inode, range(inode.size), algorithm)
        origin = f"{xxh3_128_hexdigest(b'/'.join(source_request.path))} {content_version(source.inode)}"
        stored = Metadata(etag=etag, checksum=checksum, source=origin, source_mode=source.inode.mode)
        await _link_part(multipart, number, part, stored)
    result = [("ETag", f'"{etag}"'), ("LastModified", s3_xml.timestamp(inode.mtime))]
    return xml_response("CopyPartResult", [*result, *objects.checksum_fields(checksum)])


@asynccontextmanager
async def _new_part(request: S3Request, multipart: _Multipart) -> AsyncIterator[Upload]:
    try:
        async with new_file(request.files, staging_user(), multipart.parts, ModeRequest(mode=0o600)) as part:
            yield part
    except NamespaceRefusal as refusal:
        if refusal.number != errno.ENOENT:
            raise
        raise no_such_upload() from None


async def _link_part(multipart: _Multipart, number: int, part: Upload, stored: Metadata) -> None:
    value = stored.bound_to(await part.finish()).encode()
    await part.link(Location(((b"", multipart.parts),), _part_name(number), None), {XATTR: value})


def _copy_range(request: S3Request, size: int) -> range:
    if (text := request.headers.get(f"{COPY_SOURCE}-range")) is None:
        return range(size)
    found = _COPY_RANGE.fullmatch(text)
    if found is None or int(found[1]) > int(found[2]):
        raise S3Error("InvalidArgument", f"{COPY_SOURCE}-range must have the form bytes=FIRST-LAST")
    if int(found[2]) >= size:
        raise S3Error("InvalidRange", f"the range is outside the source, which has {size} bytes")
    return range(int(found[1]), int(found[2]) + 1)


async def complete_upload(request: S3Request) -> Response:
    """CompleteMultipartUpload. Repeating it succeeds as long as the object is unchanged."""
    document = await Payload(request, has_checksum=False).document("CompleteMultipartUpload")
    try:
        multipart = await _open(request)
    except S3Error:
        location = await request.find()
        stored = Metadata() if location is None else await metadata.load(request.files, location.existing)
        if location is None or not stored.upload or stored.upload != request.exchange.parameter("uploadId"):
            raise
        await objects.open_object(request)
        return _completed(request, stored)
    record, parts = multipart.upload.record, await _chosen_parts(request, multipart, document.findall("Part"))
    digest = hashlib.md5(b"".join(bytes.fromhex(part.metadata.etag) for part in parts), usedforsecurity=False)
    etag, checksum = f"{digest.hexdigest()}-{len(parts)}", _checksum(request, record, parts)
    stored = Metadata(record.headers, etag=etag, checksum=checksum, upload=multipart.upload.id, tags=record.tags)
    source_modes = [part.metadata.source_mode for part in parts if part.metadata.source_mode is not None]
    mode = ModeRequest(source_mode=reduce(and_, source_modes) if source_modes else None, is_private=record.is_private)
    destination = attrs.evolve(objects.destination_of(request), mode=mode)
    async with begin_upload(request.files, destination, from_parts=True) as upload:
        for part in parts:
            await upload.copy(part.inode, range(part.size))
        await upload.finish()
        with request.files.quota_waits.completing():
            await objects.publish(upload, destination, stored, [part.inode for part in parts])
            await multipart.staging.remove(multipart.upload)
    return _completed(request, stored)


def _completed(request: S3Request, stored: Metadata) -> Response:
    fields: list[Field] = [
        ("Location", quote_from_bytes(b"/" + request.bucket + b"/" + request.key)),
        *_names(request),
        ("ETag", f'"{stored.etag}"'),
        *objects.checksum_fields(stored.checksum),
        ("ChecksumType", None if stored.checksum is None else stored.checksum.kind),
    ]
    return xml_response("CompleteMultipartUploadResult", fields)


async def _chosen_parts(request: S3Request, multipart: _Multipart, named: Sequence[Element]) -> list[StoredObject]:
    if not named:
        raise S3Error("MalformedXML", "the request must name at least one part")
    numbers = [
        parse_integer("PartNumber", element.findtext("PartNumber", "").strip(), 1, PARTS_MAX) for element in named
    ]
    if any(first >= second for first, second in pairwise(numbers)):
        raise S3Error("InvalidPartOrder", "the parts must be in ascending order")
    stored, parts = await _stored_parts(request, multipart), []
    for number, element in zip(numbers, named, strict=True):
        part = stored.get(number)
        if part is None or element.findtext("ETag", "").strip().strip('"') != part.metadata.etag:
            raise S3Error("InvalidPart", f"part {number} was not uploaded, or has another ETag")
        known = part.metadata.checksum
        if known is not None and element.findtext(f"Checksum{known.algorithm}", known.value) != known.value:
            raise S3Error("InvalidPart", f"part {number} has another checksum")
        parts.append(part)
    origins = {part.metadata.source for part in parts}
    if len({origin.partition(" ")[0] for origin in origins}) < len(origins):
        raise S3Error("InvalidPart", "the parts were copied from different versions of one object; copy them again")
    if any(part.size < PART_BYTES_MIN for part in parts[:-1]):
        raise S3Error("EntityTooSmall", f"every part except the last must have at least {PART_BYTES_MIN} bytes")
    return parts


def _checksum(request: S3Request, record: UploadRecord, parts: Sequence[StoredObject]) -> Checksum | None:
    """Return the object's checksum, after comparing it and the size with what the client expects."""
    size = str(sum(part.size for part in parts))
    if request.headers.get("x-amz-mp-object-size", size) != size:
        raise S3Error("InvalidRequest", f"the parts have {size} bytes, which differs from x-amz-mp-object-size")
    header = checksum_header(request)
    algorithm = record.algorithm if header is None else checksums.parse_algorithm(header)
    if not algorithm:
        return None
    known = [(part.metadata.checksum, part.size) for part in parts]
    values = [
        (checksum.value, length)
        for checksum, length in known
        if checksum is not None and checksum.algorithm == algorithm
    ]
    if len(values) < len(parts):
        raise S3Error("InvalidRequest", f"not every part was uploaded with a {algorithm} checksum")
    kind = record.checksum_type or checksums.multipart_type(algorithm, request.headers.get(f"{HEADER_PREFIX}type", ""))
    value = checksums.combined(algorithm, kind, values)
    if header is not None and request.headers.get(header) not in {value, value.partition("-")[0]}:
        raise S3Error("BadDigest", f"the parts do not match {header}")
    return Checksum(algorithm, value, kind)


async def abort_upload(request: S3Request) -> Response:
    """AbortMultipartUpload. The user who began an upload can abort it even after losing access to its key."""
    bucket = await request.bucket_directory()
    staging = Staging(request.files, bucket)
    upload = await _find(request, staging)
    if not await _may_abort(request, bucket, upload):
        raise _foreign_upload()
    await staging.remove(upload)
    return Response(status_code=HTTPStatus.NO_CONTENT)


async def list_parts(request: S3Request) -> Response:
    """ListParts."""
    multipart, after = await _open(request), request.count("part-number-marker", 0)
    limit, record = min(request.count("max-parts", _PAGE_MAX), _PAGE_MAX), multipart.upload.record
    stored = await _stored_parts(request, multipart)
    numbers = sorted(number for number in stored if number > after)
    fields: list[Field] = [
        *_names(request),
        *_described(multipart.upload),
        ("PartNumberMarker", after),
        ("NextPartNumberMarker", max(numbers[:limit], default=after)),
        ("MaxParts", limit),
        ("IsTruncated", 0 < limit < len(numbers)),
        ("ChecksumAlgorithm", record.algorithm or None),
    ]
    for number in numbers[:limit]:
        part = stored[number]
        described = [("LastModified", s3_xml.timestamp(part.inode.mtime)), ("ETag", f'"{part.metadata.etag}"')]
        checksum = objects.checksum_fields(part.metadata.checksum)
        fields.append(("Part", [("PartNumber", number), *described, ("Size", part.size), *checksum]))
    return xml_response("ListPartsResult", fields)


async def list_uploads(request: S3Request) -> Response:
    """ListMultipartUploads. A user sees the uploads that they may abort."""
    exchange, encode = request.exchange, key_encoder(request)
    prefix, delimiter = exchange.query.get("prefix", b""), exchange.query.get("delimiter", b"")
    after = (exchange.query.get("key-marker", b""), exchange.parameter("upload-id-marker") or "\uffff")
    limit, found = min(request.count("max-uploads", _PAGE_MAX), _PAGE_MAX), {}
    bucket = await request.listable_bucket()
    for upload in await Staging(request.files, bucket).uploads():
        key = upload.record.key
        if key and key.startswith(prefix) and await _may_abort(request, bucket, upload):
            at = key.find(delimiter, len(prefix)) if delimiter else -1
            found[(key, upload.id) if at < 0 else (key[: at + len(delimiter)], "")] = upload
    positions = sorted(position for position in found if position > after)
    last = positions[limit - 1] if 0 < limit < len(positions) else None
    fields: list[Field] = [
        ("Bucket", text_of(request.bucket)),
        ("KeyMarker", encode(after[0])),
        ("UploadIdMarker", exchange.parameter("upload-id-marker")),
        ("NextKeyMarker", None if last is None else encode(last[0])),
        ("NextUploadIdMarker", None if last is None else last[1]),
        ("Prefix", encode(prefix)),
        ("Delimiter", encode(delimiter) or None),
        ("MaxUploads", limit),
        ("EncodingType", "url" if "encoding-type" in exchange.query else None),
        ("IsTruncated", last is not None),
    ]
    for key, upload_id in positions[:limit]:
        upload = found[key, upload_id]
        described = [("Key", encode(key)), *_described(upload)]
        fields.append(("Upload", described) if upload_id else ("CommonPrefixes", [("Prefix", encode(key))]))
    return xml_response("ListMultipartUploadsResult", fields)


async def expire_uploads(backend: Backend) -> None:
    """Periodically remove the uploads that began too long ago, until cancelled.

    The wall clock may be wrong, so ages are measured with the monotonic clock, and stored to outlast a restart.
    """
    expiry_s = backend.options.upload_expiry_s
    began: dict[str, float] = {}  # by upload, on trio's clock

    async def sweep() -> None:
        nonlocal began
        found = {}
        async with backend.sessions.use() as files:
            async for _, bucket in files.entries(await files.engine.namespace.attributes(ROOT)):
                staging = Staging(files, bucket)
                for upload in await staging.uploads() if bucket.is_directory else ():
                    now = trio.current_time()
                    age_s = max(upload.record.age_s, now - began.get(upload.id, now))
                    found[upload.id] = began[upload.id] = now - age_s
                    with Attempt("upload-expiry"):
                        await _age(staging, upload, age_s, expiry_s)
        began = found

    period_s = min(_SWEEP_S_MAX, expiry_s / _SWEEPS_PER_EXPIRY)
    await run_periodic("upload-expiry", period_s, sweep, at_once=True, retry_on=DwError)


async def _age(staging: Staging, upload: StagedUpload, age_s: float, expiry_s: float) -> None:
    try:
        if age_s >= expiry_s:
            await staging.remove(upload)
            log.info("removed the expired multipart upload %s", upload.id)
        elif age_s > upload.record.age_s and upload.record.key:  # otherwise its record may be about to be written
            await staging.set_age(upload, age_s)
    except NamespaceRefusal as refusal:
        if refusal.number != errno.EROFS:  # a gateway of the primary region expires it
            raise


async def _find(request: S3Request, staging: Staging) -> StagedUpload:
    upload = await staging.find(request.exchange.parameter("uploadId"))
    if upload is None or upload.record.key != request.key:
        raise no_such_upload()
    return upload


def _foreign_upload() -> S3Error:
    return S3Error("AccessDenied", "the upload belongs to another user")


async def _may_abort(request: S3Request, bucket: Inode, upload: StagedUpload) -> bool:
    """Return whether the user began an upload, or can reach its key and owns its bucket or directory."""
    user = request.user
    if user.uid in {0, upload.record.uid}:
        return True
    try:
        location = await request.files.locate(user, path_of_key(request.bucket, upload.record.key), follow=False)
    except NamespaceRefusal as refusal:
        return refusal.number != errno.EACCES and user.uid == bucket.uid
    except InvalidInput:
        return user.uid == bucket.uid
    return user.uid in {bucket.uid, location.directory.uid}


async def _require_access(request: S3Request) -> None:
    """Raise unless the user may still store the upload's key, whatever the request's conditions."""
    await attrs.evolve(objects.destination_of(request), condition=None).locate(request.files)


async def _open(request: S3Request) -> _Multipart:
    staging = Staging(request.files, await request.bucket_directory())
    upload = await _find(request, staging)
    if request.user.uid not in {0, upload.record.uid}:
        raise _foreign_upload()
    if request.exchange.method != "POST":  # a completion checks access together with its conditions
        await _require_access(request)
    return _Multipart(staging, upload, await staging.parts_directory(upload))


async def _stored_parts(request: S3Request, multipart: _Multipart) -> dict[int, StoredObject]:
    """Return the parts by number. They are held, so that replacing one cannot damage a completion in progress."""
    entries = []
    async for name, inode in request.files.entries(multipart.parts):
        if name.isdigit():
            request.exchange.resources.enter_context(request.files.hold(inode))
            entries.append((int(name), inode))
    values = await request.files.xattr_of_all([inode for _, inode in entries], XATTR)
    parts = zip(entries, values, strict=True)
    found = {number: StoredObject(inode, metadata.decode(inode, raw)) for (number, inode), raw in parts}
    return {number: part for number, part in found.items() if part.metadata.etag}


def _part_name(number: int) -> bytes:
    return b"%05d" % number


def _names(request: S3Request) -> list[Field]:
    return [("Bucket", text_of(request.bucket)), ("Key", text_of(request.key))]


def _described(upload: StagedUpload) -> list[Field]:
    owner = owner_of(upload.record.uid)
    return [
        ("UploadId", upload.id),
        ("Initiator", owner),
        ("Owner", owner),
        ("StorageClass", "STANDARD"),
        ("Initiated", s3_xml.timestamp(upload.record.initiated_ns)),
    ]
