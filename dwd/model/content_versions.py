"""The version of a file's contents, from which entity tags are made."""

from typing import Final

from xxhash import xxh3_128_hexdigest

from dwd.model.inode import Inode

S3_XATTR: Final = b"user.dwfs.s3"  # has the content version for which its entity tag and checksums hold


def content_version(inode: Inode) -> str:
    """Return 32 hex digits that change with a file's data or modification time, but not its name or permissions."""
    return xxh3_128_hexdigest(b"%d %d %d %d" % (inode.number, inode.content, inode.size, inode.mtime))
