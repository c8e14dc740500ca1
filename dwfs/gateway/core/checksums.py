"""The checksum algorithms of S3."""

import base64
import hashlib
from collections.abc import Callable, Sequence
from typing import Final, Protocol

import attrs
from awscrt import checksums

from dwfs.gateway.core.s3_errors import S3Error, not_implemented

HEADER_PREFIX: Final = "x-amz-checksum-"
FULL_OBJECT: Final = "FULL_OBJECT"
COMPOSITE: Final = "COMPOSITE"


class Digest(Protocol):
    """A hash or checksum in progress."""

    def update(self, data: bytes, /) -> None:
        """Add data."""

    def digest(self) -> bytes:
        """Return the value for the data so far."""


@attrs.define
class _Crc:
    compute: Callable[[bytes, int], int]
    combine: Callable[[int, int, int], int]
    size: int
    value: int = 0

    def update(self, data: bytes, /) -> None:
        self.value = self.compute(data, self.value)

    def digest(self) -> bytes:
        return self.value.to_bytes(self.size)


ALGORITHMS: Final[dict[str, Callable[[], Digest]]] = {
    "CRC32": lambda: _Crc(checksums.crc32, checksums.combine_crc32, 4),
    "CRC32C": lambda: _Crc(checksums.crc32c, checksums.combine_crc32c, 4),
    "CRC64NVME": lambda: _Crc(checksums.crc64nvme, checksums.combine_crc64nvme, 8),
    "SHA1": lambda: hashlib.sha1(usedforsecurity=False),
    "SHA256": hashlib.sha256,
    "SHA512": hashlib.sha512,
    "MD5": lambda: hashlib.md5(usedforsecurity=False),
}


def parse_algorithm(name: str) -> str:
    """Return the algorithm that a name or a checksum header's name denotes. Raises S3Error."""
    algorithm = name.lower().removeprefix(HEADER_PREFIX).upper()
    if algorithm not in ALGORITHMS:
        raise not_implemented(f"the checksum algorithm {algorithm[:20]}")
    return algorithm


def multipart_type(algorithm: str, requested: str) -> str:
    """Return the checksum type of a multipart upload. Raises S3Error if the algorithm does not support it."""
    if requested not in {"", FULL_OBJECT, COMPOSITE} or (requested == FULL_OBJECT and not algorithm.startswith("CRC")):
        raise S3Error("InvalidRequest", f"{algorithm} cannot be used with this checksum type")
    return requested or (FULL_OBJECT if algorithm == "CRC64NVME" else COMPOSITE)


def combined(algorithm: str, kind: str, parts: Sequence[tuple[str, int]]) -> str:
    """Return the checksum of a multipart object from the checksums and sizes of its parts."""
    total = ALGORITHMS[algorithm]()
    for value, size in parts:
        if kind == FULL_OBJECT and isinstance(total, _Crc):
            total.value = total.combine(total.value, int.from_bytes(base64.b64decode(value)), size)
        else:
            total.update(base64.b64decode(value))
    return encoded(total) + ("" if kind == FULL_OBJECT else f"-{len(parts)}")


def encoded(digest: Digest) -> str:
    """Return a digest's value in base64."""
    return base64.b64encode(digest.digest()).decode()
