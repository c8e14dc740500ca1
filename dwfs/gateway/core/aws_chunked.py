"""The decoder of the aws-chunked content encoding, with or without chunk signatures and trailing headers."""

import hashlib
import re
from collections.abc import Iterator
from typing import Final

from dwfs.gateway.core.s3_errors import S3Error
from dwfs.gateway.core.signatures import ChunkSigner

_LINE_BYTES_MAX: Final = 512
_TRAILERS_MAX: Final = 8
_CHUNK_HEADER: Final = re.compile(rb"([0-9A-Fa-f]{1,12})(?:;chunk-signature=([0-9a-f]{64}))?")
_TRAILER_SIGNATURE: Final = "x-amz-trailer-signature"


class ChunkedDecoder:
    """An incremental decoder. Data is returned before its signature is checked, so keep none unless `finish` passes."""

    def __init__(self, signer: ChunkSigner | None) -> None:
        self._signer = signer
        self._line = b""
        self._left = 0  # bytes of the current chunk
        self._signature: str | None = None  # of the current chunk, until its closing line break
        self._hash = hashlib.sha256()
        self._has_ended = False  # the chunk of length 0 has been read
        self._trailers: dict[str, str] = {}

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yield the payload in the next piece of the body. Raises S3Error."""
        position = 0
        while position < len(data):
            if self._left:
                piece = data[position : position + self._left]
                position, self._left = position + len(piece), self._left - len(piece)
                if self._signer is not None:
                    self._hash.update(piece)
                yield piece
                continue
            end = data.find(b"\n", position, position + _LINE_BYTES_MAX) + 1 or position + _LINE_BYTES_MAX
            self._line += data[position:end]
            position = end
            if len(self._line) >= _LINE_BYTES_MAX:
                raise _malformed("a line is too long")
            if self._line.endswith(b"\n"):
                line, self._line = self._line.rstrip(b"\r\n"), b""
                self._take_line(line)

    def finish(self) -> dict[str, str]:
        """Check that the body is complete and authentic, and return its trailing headers. Raises S3Error."""
        if not self._has_ended or self._line:
            raise S3Error("IncompleteBody", "the aws-chunked body ends before its last chunk")
        signature = self._trailers.pop(_TRAILER_SIGNATURE, "")
        if self._signer is not None and self._trailers:
            text = "".join(f"{name}:{value}\n" for name, value in self._trailers.items())
            self._signer.verify_trailer(hashlib.sha256(text.encode("latin-1")).hexdigest(), signature)
        return self._trailers

    def _take_line(self, line: bytes) -> None:
        if self._has_ended:
            self._take_trailer(line)
        elif self._signature is not None:
            if line:
                raise _malformed("a chunk is longer than its declared size")
            self._end_chunk(self._signature)
        elif header := _CHUNK_HEADER.fullmatch(line):
            self._left, self._signature = int(header[1], 16), (header[2] or b"").decode()
            if not self._left:
                self._end_chunk(self._signature)
                self._has_ended = True
        else:
            raise _malformed("a chunk does not begin with its size")

    def _end_chunk(self, signature: str) -> None:
        if self._signer is not None:
            self._signer.verify_chunk(self._hash.hexdigest(), signature)
            self._hash = hashlib.sha256()
        self._signature = None

    def _take_trailer(self, line: bytes) -> None:
        if not line:
            return
        name, colon, value = line.decode("latin-1").partition(":")
        if not colon or len(self._trailers) >= _TRAILERS_MAX:
            raise _malformed("the last chunk is followed by more than trailing headers")
        self._trailers[name.strip().lower()] = value.strip()


def _malformed(reason: str) -> S3Error:
    return S3Error("InvalidRequest", f"the aws-chunked body is malformed: {reason}")
