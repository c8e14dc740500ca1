"""The S3 metadata of files and directories, which is stored in one extended attribute.

The attribute names the content version that it describes. When that is no longer current, the entity tag, the checksum
and the times and digests that clients keep as user metadata are withheld. The file then has an entity tag in the
multipart form, which tells clients that it is not an MD5.
"""

import os
import re
from collections.abc import Mapping
from typing import Final

import msgspec

from dwd.codec.undecodable import UNDECODABLE
from dwd.model.content_versions import S3_XATTR, content_version
from dwd.model.identity import Identity
from dwd.model.inode import Inode
from dwfs.gateway.core.conditions import Validators
from dwfs.gateway.core.s3_errors import S3Error
from dwfs.gateway.filesystem import FileSystem

XATTR: Final = S3_XATTR
USER_PREFIX: Final = "x-amz-meta-"
USER_BYTES_MAX: Final = 8192
STANDARD_HEADERS: Final = (
    *("cache-control", "content-disposition", "content-encoding", "content-language", "content-type", "expires"),
)
EMPTY_MD5: Final = "d41d8cd98f00b204e9800998ecf8427e"
_HEADER_NAME: Final = re.compile(r"[-!#$%&'*+.^_`|~0-9a-z]+")
_HEADER_VALUE: Final = re.compile(r"[\t\x20-\x7e\x80-\xff]*")
# The names of user metadata that describes contents. "attrs" covers s3cmd and mc, which keep several values in one.
_ABOUT_CONTENTS: Final = re.compile(
    r"[mc][-_]?time|modif|md5|sha[-_]?[0-9]|(?<![a-z])(?:sha|etag)(?![a-z])|crc|blake|xxh|hash|digest|che?c?ksum"
    r"|fingerprint|attrs"
)
_TOKEN: Final = re.compile(r"[-+/=_0-9A-Za-z]*")


class Checksum(msgspec.Struct, frozen=True):
    """An additional checksum of an object or part."""

    algorithm: str
    value: str  # base64; a composite one ends with the number of parts
    kind: str = "FULL_OBJECT"


class Metadata(msgspec.Struct, frozen=True, omit_defaults=True):
    """The stored value, in JSON."""

    headers: dict[str, str] = {}  # standard headers and user metadata
    version: str = ""  # the content version for which the following fields, up to `tags`, hold
    etag: str = ""
    checksum: Checksum | None = None
    upload: str = ""  # the multipart upload that made the object
    encoded_size: int | None = None  # of the contents for which Content-Encoding was given
    source: str = ""  # of a copied part: the source's key and content version, as two hashes
    source_mode: int | None = None  # of a copied part
    tags: dict[str, str] = {}
    implicit: bool = False  # a directory that exists only because of the keys below it

    def encode(self) -> bytes:
        """Return the attribute's value."""
        return msgspec.json.encode(self)

    def bound_to(self, inode: Inode) -> "Metadata":
        """Return this metadata as that of a file's current contents."""
        encoded_size = inode.size if "content-encoding" in self.headers else None
        return msgspec.structs.replace(self, version=content_version(inode), encoded_size=encoded_size)

    def outdated_by(self, inode: Inode) -> "Metadata":
        """Return what remains of this metadata for another content version."""
        headers = {name: value for name, value in self.headers.items() if not _describes_contents(name)}
        if self.encoded_size not in {None, inode.size}:  # an unchanged copy is unreadable without its encoding
            headers.pop("content-encoding", None)
        return Metadata(headers, tags=self.tags, implicit=self.implicit)

    def validators(self, inode: Inode) -> Validators:
        """Return the entity tag and modification time of the object."""
        if inode.is_directory:
            return Validators(EMPTY_MD5, inode.mtime)
        return Validators(self.etag or f"{content_version(inode)}-1", inode.mtime)


IMPLICIT: Final = (XATTR, Metadata(implicit=True).encode())
_decode = msgspec.json.Decoder(Metadata).decode


def parse(raw: bytes | None) -> Metadata:
    """Return a stored value with its valid headers. The file's owner can set the attribute to anything on a mount."""
    try:
        stored = Metadata() if raw is None else _decode(raw)
    except UNDECODABLE:
        return Metadata()
    headers = {name: value for name, value in stored.headers.items() if _is_storable(name, value)}
    return msgspec.structs.replace(stored, headers=headers)


def decode(inode: Inode, raw: bytes | None) -> Metadata:
    """Return the part of a stored value that holds for an inode's current contents."""
    stored = parse(raw)
    if inode.is_directory:
        return Metadata(stored.headers, tags=stored.tags, implicit=stored.implicit)
    checksum = () if stored.checksum is None else msgspec.structs.astuple(stored.checksum)
    is_current = stored.version == content_version(inode) and _TOKEN.fullmatch("".join((stored.etag, *checksum)))
    return stored if is_current else stored.outdated_by(inode)


def is_directory_object(directory: Inode, raw: bytes | None) -> bool:
    """Return whether a directory was stored as a key that ends with a slash, and so is listed as one."""
    return raw is not None and not decode(directory, raw).implicit


async def load(files: FileSystem, inode: Inode) -> Metadata:
    """Return the metadata of a file or directory."""
    return decode(inode, await files.xattr(inode, XATTR))


async def validators_for(user: Identity, files: FileSystem, inode: Inode) -> Validators:
    """Return an object's validators as a user sees them. An MD5 would let a user without read access test a guess."""
    stored = await load(files, inode) if await files.permits(user, inode, os.R_OK) else Metadata()
    return stored.validators(inode)


def headers_to_store(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the request headers that are stored with an object. Raises S3Error."""
    kept = {name: value for name, value in headers.items() if name in STANDARD_HEADERS or name.startswith(USER_PREFIX)}
    if "aws-chunked" in kept.get("content-encoding", ""):
        codings = (coding.strip() for coding in kept.pop("content-encoding").split(","))
        if remaining := ", ".join(coding for coding in codings if coding != "aws-chunked"):
            kept["content-encoding"] = remaining
    if sum(len(name) + len(value) for name, value in kept.items()) > USER_BYTES_MAX:
        raise S3Error("MetadataTooLarge", f"the metadata of an object is limited to {USER_BYTES_MAX} bytes")
    for name, value in kept.items():
        if not _is_storable(name, value):
            raise S3Error("InvalidArgument", f"the value of {name} contains a control character")
    return kept


def is_header_value(value: str) -> bool:
    """Return whether a text may be sent as the value of a header."""
    return _HEADER_VALUE.fullmatch(value) is not None


def _describes_contents(name: str) -> bool:
    return name.startswith(USER_PREFIX) and _ABOUT_CONTENTS.search(name, len(USER_PREFIX)) is not None


def _is_storable(name: str, value: str) -> bool:
    is_known = name in STANDARD_HEADERS or (name.startswith(USER_PREFIX) and _HEADER_NAME.fullmatch(name) is not None)
    return is_known and is_header_value(value)
