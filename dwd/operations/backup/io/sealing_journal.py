"""The objects that unfinished, encrypted backups of an unencrypted volume have made of its segments.

The name of such an object cannot be computed without the segment's data, so the next run would otherwise read
everything again. A record is authenticated with the backup's key, and stays true for any run with that key. It does not
say that the object was stored. The file is only a cache, so a failure to use it is a warning.
"""

import hmac
import os
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Final

from dwd.codec.encryption import SecretKey
from dwd.model.units import GIB
from dwd.operations.backup.core.objects import UNREADABLE, Entry, Kind
from dwd.system.host.durable_files import inherit_owner

_FIELDS: Final = struct.Struct(">32s32sI")  # the digests of the segment and of the object, and the object's length
_TAG_BYTES: Final = 16
_RECORD_BYTES: Final = _FIELDS.size + _TAG_BYTES
_FREE_BYTES_MIN: Final = 1 * GIB  # left to the log and the state store; below this, nothing is added


class SealingJournal:
    """The file of one target. Without a path or a key, it does nothing. Methods block."""

    def __init__(self, path: Path | None, key: SecretKey | None) -> None:
        self._path = None if key is None else path
        self._key = b"" if key is None else key.derive("backup journal")
        self._file: BinaryIO | None = None
        self.warnings: list[str] = []

    def open(self, add: Callable[[bytes, Entry], None]) -> None:
        """Pass the intact records to `add`, and prepare to append."""
        if self._path is None:
            return
        with self._tolerating_errors():
            descriptor = os.open(self._path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW, 0o600)
            file = self._file = os.fdopen(descriptor, "r+b", buffering=0)
            inherit_owner(self._path)
            while len(record := file.read(_RECORD_BYTES)) == _RECORD_BYTES:
                if hmac.compare_digest(record, self._tagged(record[: _FIELDS.size])):
                    segment, digest, length = _FIELDS.unpack_from(record)
                    add(segment, Entry(Kind.SEGMENT, digest, length))
            file.write(bytes(-len(record) % _RECORD_BYTES))  # completes a torn record

    def add(self, segment: bytes, entry: Entry) -> None:
        """Record the object of the segment with a digest."""
        if self._file is not None and entry != UNREADABLE:
            with self._tolerating_errors():
                space = os.fstatvfs(self._file.fileno())
                if space.f_bavail * space.f_frsize >= _FREE_BYTES_MIN:
                    self._file.write(self._tagged(_FIELDS.pack(segment, entry.digest, entry.length)))

    def close(self) -> None:
        """Close the file."""
        file, self._file = self._file, None
        if file is not None:
            file.close()

    def remove(self) -> None:
        """Delete the file, once a manifest names the objects."""
        if self._path is not None:
            with self._tolerating_errors():
                self._path.unlink(missing_ok=True)

    def _tagged(self, fields: bytes) -> bytes:
        return fields + hmac.digest(self._key, fields, "sha256")[:_TAG_BYTES]

    @contextmanager
    def _tolerating_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self.warnings.append(f"cannot keep the progress of this backup in {self._path}: {error.strerror}")
            self.close()
