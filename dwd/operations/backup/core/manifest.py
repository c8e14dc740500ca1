"""The manifest: the signed JSON document that describes one backup."""

import re
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from itertools import pairwise
from typing import Annotated, Final, TypeAlias

import msgspec

from dwd.codec.undecodable import UNDECODABLE
from dwd.codec.wrapped_key import WrappedKey
from dwd.model.errors import CorruptStore, FormatTooNew
from dwd.model.partition_ids import GROUP_IDS_END, ROOT_GROUP
from dwd.model.region import REGIONS_MAX
from dwd.model.units import MIB
from dwd.operations.backup.core.objects import INDEX_BYTES_MAX, Entry, Kind

FORMAT: Final = 6  # of a backup with indexes of indexes
INCOMPLETE_FORMAT: Final = 5  # of a backup that lacks unreadable segments
GROUPS_FORMAT: Final = 4  # of a volume with several groups
SEALED_FORMAT: Final = 3  # of an encrypted backup of an unencrypted volume
ENCODED_FORMAT: Final = 2  # of a volume with encryption or compression
PLAIN_FORMAT: Final = 1  # of a volume without encryption and compression
MANIFEST_BYTES_MAX: Final = 32 * MIB
BACKUP_ID: Final = re.compile(r"[0-9]{8}T[0-9]{6}\.[0-9]{6}Z")

_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
_Hex32: TypeAlias = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]


class _Versioned(msgspec.Struct, frozen=True):
    format: int


class GroupRows(msgspec.Struct, frozen=True, kw_only=True):
    """The rows of a group other than the root group."""

    id: Annotated[int, msgspec.Meta(gt=ROOT_GROUP, lt=GROUP_IDS_END)]
    log_index: _Count
    first_object: _Count  # the position of its first chunk among the entries of all indexes


class Manifest(_Versioned, frozen=True, kw_only=True, omit_defaults=True):
    """One backup.

    The indexes list the root group's rows in key order, the audit logs, the rows of each other group, and then the
    segments in the order in which their records have appeared.
    """

    id: str
    volume: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]
    node: _Count
    created: Annotated[int, msgspec.Meta(ge=0, le=1 << 37)]  # the time of the checkpoint, in seconds since 1970
    log_index: _Count
    cluster_version: _Count
    protection: str  # the volume's default
    inodes: _Count
    data_bytes: _Count  # of files
    objects: _Count  # entries in all indexes
    merkle_root: _Hex32  # over those entries
    public_key: _Hex32
    indexes: tuple[tuple[_Hex32, Annotated[int, msgspec.Meta(ge=0, le=INDEX_BYTES_MAX)]], ...]  # digest and length
    key: WrappedKey | None = None
    compresses: bool = False
    seals_segments: bool = False  # `key` belongs to the backup, because the volume has none
    omitted: tuple[str, ...] = ()  # secrets and audit logs that it lacks
    last_region: Annotated[int, msgspec.Meta(ge=0, le=REGIONS_MAX)] = 0  # the highest region id that was ever used
    groups: tuple[GroupRows, ...] = ()
    unreadable_segments: _Count = 0  # each is listed as an empty object
    index_levels: Annotated[int, msgspec.Meta(ge=0, le=8)] = 0  # of indexes that list indexes

    def __post_init__(self) -> None:
        """Check the order of the groups."""
        if any(a.id >= b.id or a.first_object >= b.first_object for a, b in pairwise(self.groups)):
            raise ValueError("its groups are out of order")

    def group_at(self, position: int) -> int:
        """Return the group to which the chunk of rows at a position belongs."""
        return next((group.id for group in reversed(self.groups) if group.first_object <= position), ROOT_GROUP)

    @property
    def signer(self) -> str:
        """The fingerprint of the signing key."""
        return fingerprint(bytes.fromhex(self.public_key))

    def index_entries(self) -> list[Entry]:
        """Return the references to the indexes."""
        return [Entry(Kind.INDEX, bytes.fromhex(digest), length) for digest, length in self.indexes]


def fingerprint(public_key: bytes) -> str:
    """Return the fingerprint of a raw Ed25519 public key."""
    return f"SHA256:{sha256(public_key).hexdigest()}"


def backup_id(created_ns: int) -> str:
    """Return the id of a backup that was taken at this time. Ids sort in time order."""
    time = datetime.fromtimestamp(0, UTC) + timedelta(microseconds=created_ns // 1000)
    return time.strftime("%Y%m%dT%H%M%S.%fZ")


def manifest_name(backup: str) -> str:
    """Return the name of a backup's manifest within a target."""
    return f"backups/{backup}.json"


def signature_name(backup: str) -> str:
    """Return the name of a backup's signature within a target."""
    return f"backups/{backup}.sig"


def encode_manifest(manifest: Manifest) -> bytes:
    """Return the bytes that are signed and stored."""
    return msgspec.json.encode(manifest) + b"\n"


def decode_manifest(stored: bytes) -> Manifest:
    """Decode a manifest without checking its signature. Raises CorruptStore, FormatTooNew."""
    try:
        version = msgspec.json.decode(stored, type=_Versioned).format
        if version > FORMAT:
            raise FormatTooNew(f"it has format {version}, but this version supports only {FORMAT}")
        return msgspec.json.decode(stored, type=Manifest)
    except UNDECODABLE as error:
        raise CorruptStore(f"it cannot be decoded: {error}") from error
