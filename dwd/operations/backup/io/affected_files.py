"""The names of the files that have data in a backup's damaged segments."""

import sqlite3
from collections.abc import Collection
from itertools import takewhile
from typing import Final

from dwd.model.escaping import shown_name
from dwd.model.ids import ROOT
from dwd.operations.backup.core.manifest import Manifest
from dwd.operations.backup.core.objects import UNREADABLE
from dwd.operations.backup.io.bounded import DigestSet, scratch_database
from dwd.operations.backup.io.decryption import BackupDecoder
from dwd.operations.backup.io.repository import Repository
from dwd.statemachine.schema import keys, records

_FILES_MAX: Final = 100
_DEPTH_MAX: Final = 2048


def affected_files(
    repository: Repository, manifest: Manifest, damaged: Collection[bytes], decoder: BackupDecoder
) -> list[str]:
    """Return the paths of up to 100 such files. Raises CorruptStore or UNDECODABLE if the metadata is damaged too."""
    rows = decoder.all_rows(repository, manifest)
    files: set[int] = set()
    with scratch_database(encrypted=decoder.key is not None) as database:
        segments = DigestSet(database)
        for segment, entry in decoder.segments(repository, manifest):
            if entry.digest in damaged:
                segments.add(b"%d" % segment.id)
        database.execute("CREATE TABLE names (number BLOB PRIMARY KEY, parent BLOB, name BLOB) WITHOUT ROWID")
        for key, value in takewhile(lambda row: (manifest.groups or row[0] < b"F") and len(files) < _FILES_MAX, rows):
            if key[:1] == b"D":
                row = (b"%d" % records.ENTRY.decode(value).number, b"%d" % keys.number_of(key), keys.entry_name(key))
                database.execute("INSERT OR IGNORE INTO names VALUES (?, ?, ?)", row)
            elif key[:1] == b"E" and b"%d" % records.EXTENT.decode(value).segment in segments:
                files.add(keys.number_of(key))
        return sorted(_path(database, number) for number in files)


def damaged_files(repository: Repository, manifest: Manifest, decoder: BackupDecoder) -> tuple[str, ...]:
    """Name the files that could not be read when a backup was taken. An export cannot be searched for them."""
    if not manifest.unreadable_segments or repository.target.is_stream:
        return ()
    return tuple(affected_files(repository, manifest, {UNREADABLE.digest}, decoder))


def incompleteness(manifest: Manifest) -> tuple[str, ...]:
    """Return a warning if a backup has such files."""
    warning = (
        f"backup {manifest.id} lacks data that the volume could not read (segments: {manifest.unreadable_segments}); "
        "all other data is complete, and `dwd fsck` names every damaged file"
    )
    return (warning,) if manifest.unreadable_segments else ()


def _path(database: sqlite3.Connection, number: int) -> str:
    path, current = b"", b"%d" % number
    for _ in range(_DEPTH_MAX):
        if current == b"%d" % ROOT:
            return shown_name(path)
        row = database.execute("SELECT parent, name FROM names WHERE number = ?", (current,)).fetchone()
        if row is None:
            break
        current, path = row[0], b"/" + row[1] + path
    return f"inode {number}"
