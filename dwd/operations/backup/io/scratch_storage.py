"""A drill's prefix in a bucket and its rows in PostgreSQL.

A file beside the reports names them until they are gone, so that the next drill can clean up after a killed one.
All functions block, and raise Refusal or Fault.
"""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Annotated, Final

import msgspec

from dwd.codec.json_record import decode_record
from dwd.model.buckets import parse_s3_url
from dwd.model.errors import BadConfig, DwError, Fault
from dwd.model.escaping import shown_error
from dwd.model.ids import VolumeId
from dwd.storage.bricks.io.bucket_identity import check_prefix_unused
from dwd.storage.metastore.database_file import read_link
from dwd.storage.metastore.log_database import LogDatabase
from dwd.system.host.data_dir import DRILLS
from dwd.system.host.durable_files import file_errors, inherit_owner, read_small, replace_file
from dwd.system.net.s3 import S3Bucket

_SUFFIX: Final = ".storage"


class ScratchStorage(msgspec.Struct, frozen=True):
    """What one drill uses outside its scratch directory."""

    prefix: Annotated[str, msgspec.Meta(pattern=r"^s3://.+/dwd-drill-[0-9a-f]{12}\Z")]  # nothing else is ever deleted
    database: str | None = None  # None: not used; empty: the real volume's, whose URL may contain a password
    volume: bytes = b""  # of the scratch copy

    def database_url(self, data: Path) -> str:
        """Return the URL of the database, given the real data directory."""
        if self.database:
            return self.database
        if (link := read_link(data)) is None:
            raise BadConfig("the volume's log is not in PostgreSQL; name a database for the drill with --database")
        return link.url

    def check(self, data: Path) -> None:
        """Check, without writing, that the servers can be used."""
        if self.database is not None:
            with closing(LogDatabase(self.database_url(data))) as database:
                database.check_can_register()
        check_prefix_unused(self.prefix)

    def record(self, data: Path, volume: bytes) -> None:
        """Note that the scratch volume is about to write to the servers."""
        path = data / DRILLS / f"{volume.hex()}{_SUFFIX}"
        with file_errors(path):
            replace_file(path, msgspec.json.encode(msgspec.structs.replace(self, volume=volume)))
            inherit_owner(path)


def remove_recorded(data: Path) -> Iterator[str]:
    """Delete the objects and rows of all drills, whose daemons must have ended. Yield each failure."""
    for path in sorted((data / DRILLS).glob(f"*{_SUFFIX}")):
        try:
            with file_errors(path):
                storage = decode_record(read_small(path), ScratchStorage)
                try:
                    _delete_rows(storage, data)
                finally:
                    _delete_objects(storage)
                path.unlink()
        except DwError as error:
            yield f"cannot remove the scratch storage that {path} names; the next drill retries: {shown_error(error)}"


def _delete_rows(storage: ScratchStorage, data: Path) -> None:
    if storage.database is None:
        return
    with closing(LogDatabase(storage.database_url(data))) as database:
        row = database.find(volume := VolumeId(storage.volume))
        if row is not None and not (row.bucket == storage.prefix and database.unregister(volume, row.token)):
            raise Fault(f"volume {volume.hex()} in {database.name} does not belong to the drill")


def _delete_objects(storage: ScratchStorage) -> None:
    name, prefix = parse_s3_url(storage.prefix)
    with closing(S3Bucket(name)) as bucket:
        bucket.delete([entry.key for entry in bucket.list(prefix)])
