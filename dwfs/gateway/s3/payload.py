"""The body of an S3 request: its decoding, and the verification of every digest that the client has sent."""

import base64
import hashlib
import re
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final
from xml.etree.ElementTree import Element

from dwd.model.validation import parse_integer
from dwfs.gateway.core import s3_xml
from dwfs.gateway.core.aws_chunked import ChunkedDecoder
from dwfs.gateway.core.checksums import ALGORITHMS, HEADER_PREFIX, Digest, encoded, parse_algorithm
from dwfs.gateway.core.s3_errors import S3Error, not_implemented
from dwfs.gateway.core.signatures import ALGORITHM, UNSIGNED
from dwfs.gateway.http.digests import hashed
from dwfs.gateway.s3.metadata import Checksum
from dwfs.gateway.s3.request import S3Request
from dwfs.gateway.upload import Upload

_SIGNED_CHUNKS: Final = frozenset({f"STREAMING-{ALGORITHM}-PAYLOAD", f"STREAMING-{ALGORITHM}-PAYLOAD-TRAILER"})
_UNSIGNED_CHUNKS: Final = "STREAMING-UNSIGNED-PAYLOAD-TRAILER"
_NOT_CHECKSUMS: Final = frozenset(HEADER_PREFIX + name for name in ("algorithm", "mode", "type"))
_SHA256: Final = re.compile(r"[0-9a-fA-F]{64}")
_MD5: Final = re.compile(r"[+/0-9A-Za-z]{22}==")
_SIZE_MAX: Final = (1 << 63) - 1


def checksum_header(request: S3Request) -> str | None:
    """Return the name of the header or trailer that has the request's checksum."""
    names = [name for name in request.headers if name.startswith(HEADER_PREFIX) and name not in _NOT_CHECKSUMS]
    names += filter(None, [request.headers.get("x-amz-trailer", "").strip().lower()])
    if len(set(names)) > 1:
        raise S3Error("InvalidRequest", "a request may have only one x-amz-checksum- header")
    return names[0] if names else None


class Payload:
    """The body of one request."""

    def __init__(self, request: S3Request, algorithm: str = "", *, has_checksum: bool = True) -> None:
        """Prepare to read the body. `algorithm` is computed even if the client sends no checksum."""
        self._request = request
        self._header = checksum_header(request) if has_checksum else None
        self._algorithm = algorithm if self._header is None else parse_algorithm(self._header)
        if algorithm and algorithm != self._algorithm:
            raise S3Error("InvalidRequest", f"the upload was created with the checksum algorithm {algorithm}")
        if not _MD5.fullmatch(request.headers.get("content-md5", "A" * 22 + "==")):
            raise S3Error("InvalidDigest", "Content-MD5 must be 16 bytes in base64")
        self._md5 = hashlib.md5(usedforsecurity=False)
        self._checksum = ALGORITHMS[self._algorithm]() if self._algorithm else None
        self._sha256 = hashlib.sha256() if _SHA256.fullmatch(request.payload_hash) else None
        self._decoder = None if self._sha256 is not None else _decoder(request)
        self._size = 0

    @property
    def etag(self) -> str:
        """The MD5 of the body in hex, once it has been read."""
        return self._md5.hexdigest()

    @property
    def checksum(self) -> Checksum | None:
        """The additional checksum of the body, once it has been read."""
        return None if self._checksum is None else Checksum(self._algorithm, encoded(self._checksum))

    async def store(self, upload: Upload) -> None:
        """Write the body to a file. Raises S3Error if it is damaged, and the file must then be discarded."""
        async with aclosing(self._pieces(self._request.exchange.backend.options.max_upload)) as pieces:
            async for piece in pieces:
                await upload.write(piece)
        self._verify()

    async def read(self, limit: int) -> bytes:
        """Return the whole body."""
        body = b"".join([piece async for piece in self._pieces(limit)])
        self._verify()
        return body

    async def document(self, root: str) -> Element:
        """Return the body as an XML document."""
        return s3_xml.parse(await self.read(s3_xml.BYTES_MAX), root)

    def _pieces(self, limit: int) -> AsyncGenerator[bytes, None]:
        digests: list[Digest | None] = [self._md5, self._checksum, self._sha256]
        return hashed(self._decoded(limit), [digest for digest in digests if digest is not None])

    async def _decoded(self, limit: int) -> AsyncGenerator[bytes, None]:
        async with aclosing(self._request.exchange.stream(limit)) as received:
            async for data in received:
                piece = data if self._decoder is None else b"".join(self._decoder.feed(data))
                self._size += len(piece)
                if piece:
                    yield piece

    def _verify(self) -> None:
        headers = dict(self._request.headers)
        if self._decoder is not None:
            headers |= {name: value for name, value in self._decoder.finish().items() if name == self._header}
            declared = headers.get("x-amz-decoded-content-length", str(self._size))
            if parse_integer("x-amz-decoded-content-length", declared, 0, _SIZE_MAX) != self._size:
                raise S3Error("IncompleteBody", "the body's size differs from x-amz-decoded-content-length")
        if self._sha256 is not None and self._sha256.hexdigest() != self._request.payload_hash.lower():
            raise S3Error("XAmzContentSHA256Mismatch", "the body does not match x-amz-content-sha256")
        if "content-md5" in headers and base64.b64decode(headers["content-md5"]) != self._md5.digest():
            raise S3Error("BadDigest", "the body does not match Content-MD5")
        if self._header and self._checksum is not None and headers.get(self._header) != encoded(self._checksum):
            raise S3Error("BadDigest", f"the body does not match {self._header}")


def _decoder(request: S3Request) -> ChunkedDecoder | None:
    if request.payload_hash in _SIGNED_CHUNKS:
        return ChunkedDecoder(request.chunk_signer)
    if request.payload_hash == _UNSIGNED_CHUNKS:
        return ChunkedDecoder(None)
    if request.payload_hash.startswith("STREAMING-"):
        raise not_implemented("this kind of streaming signature")
    if request.payload_hash != UNSIGNED:
        raise S3Error("InvalidArgument", f"x-amz-content-sha256 must be a SHA-256 in hex, {UNSIGNED} or STREAMING-...")
    return ChunkedDecoder(None) if "x-amz-decoded-content-length" in request.headers else None
