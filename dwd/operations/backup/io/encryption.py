"""The encryption of a backup whose volume is not encrypted.

Encryption is deterministic, so an unchanged segment is the same object again. Its name cannot be computed without its
data, so the names are taken from the previous backup.
"""

import secrets
import sqlite3
import time
from pathlib import Path

import attrs

from dwd.codec.encryption import SALT_BYTES, SecretKey
from dwd.codec.volume_identity import VolumeIdentity
from dwd.codec.wrapped_key import WrappedKey, wrap
from dwd.model.errors import BadConfig
from dwd.operations.backup.core.manifest import Manifest
from dwd.operations.backup.core.objects import UNREADABLE, Entry, Kind
from dwd.operations.backup.io.decryption import BackupDecoder
from dwd.operations.backup.io.repository import Repository
from dwd.system.host.key_source import KeySource


@attrs.frozen
class BackupKey:
    """The key of such a backup, and its form in the manifest."""

    key: SecretKey
    wrapped: WrappedKey


def backup_key(identity: VolumeIdentity, source: KeySource | None, location: str) -> BackupKey | None:
    """Return the key for a backup to `location`, if a root key was given. Raises BadConfig, WrongKey."""
    if source is None:
        return None
    if identity.key is not None:
        raise BadConfig("this volume is encrypted, and its backups use its key; omit --key-file and --key-command")
    if source.file and Path(source.file).resolve().is_relative_to(Path(location).resolve()):
        raise BadConfig(f"{source.name} is inside {location}, which it is meant to protect; keep it elsewhere")
    root = source.read()
    key = SecretKey(root.derive("backup key", identity.volume))
    return BackupKey(key, wrap(key, root, secrets.token_bytes(SALT_BYTES), int(time.time())))


class SealedSegments:
    """The objects of an earlier backup, by the digests of their segments."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._run = database.execute
        self._run("CREATE TABLE sealed (segment BLOB PRIMARY KEY, object BLOB, length INTEGER) WITHOUT ROWID")

    def load(self, repository: Repository, manifest: Manifest, key: SecretKey) -> None:
        """Read the metadata of a trusted backup. Raises CorruptStore, and the errors of the target."""
        for segment, entry in BackupDecoder(key).segments(repository, manifest):
            if entry != UNREADABLE:
                self.add(segment.digest, entry)

    def add(self, digest: bytes, entry: Entry) -> None:
        """Note the object of a segment."""
        self._run("INSERT OR IGNORE INTO sealed VALUES (?, ?, ?)", (digest, entry.digest, entry.length))

    def find(self, digest: bytes) -> Entry | None:
        """Return the object of a segment, if it is known."""
        row = self._run("SELECT object, length FROM sealed WHERE segment = ?", (digest,)).fetchone()
        return None if row is None else Entry(Kind.SEGMENT, *row)
