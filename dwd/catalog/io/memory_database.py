"""An SQLite database in a memory file (memfd), which SQLite cannot open by name.

The VFS can open nothing else, so neither a journal, a sort nor an attached database can reach a disk.
"""

import os
from typing import Final

import apsw

_NAME: Final = "projection"
_SECTOR_BYTES: Final = 4096


class _File:
    """The methods of an SQLite file. One process writes it, and finishes before any other reads it."""

    # ruff: noqa: N802 - SQLite defines the names

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def xRead(self, amount: int, offset: int) -> bytes:
        return os.pread(self._descriptor, amount, offset)

    def xWrite(self, data: bytes, offset: int) -> None:
        if os.pwrite(self._descriptor, data, offset) != len(data):
            raise apsw.FullError

    def xFileSize(self) -> int:
        return os.fstat(self._descriptor).st_size

    def xTruncate(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)

    def xSectorSize(self) -> int:
        return _SECTOR_BYTES

    def xDeviceCharacteristics(self) -> int:
        return 0

    def _no(self, *_: int) -> bool:
        return False

    xFileControl = xCheckReservedLock = xLock = xUnlock = xSync = xClose = _no  # noqa: N815


class _Vfs(apsw.VFS):
    def __init__(self, descriptor: int) -> None:
        super().__init__(_NAME, "")
        self._descriptor = descriptor

    def xOpen(self, name: object, flags: list[int]) -> _File:  # type: ignore[override]
        if not isinstance(name, apsw.URIFilename) or name.filename() != _NAME:
            raise apsw.CantOpenError
        flags[1] = flags[0]
        return _File(self._descriptor)

    def xFullPathname(self, name: str) -> str:
        return name

    def xAccess(self, pathname: str, flags: int) -> bool:  # noqa: ARG002
        return False


def open_database(descriptor: int, *, writable: bool) -> apsw.Connection:
    """Open the database in a memory file."""
    vfs = _Vfs(descriptor)
    flags = apsw.SQLITE_OPEN_READWRITE if writable else apsw.SQLITE_OPEN_READONLY
    database = apsw.Connection(_NAME, flags, _NAME)  # it keeps the VFS alive
    del vfs
    database.execute("PRAGMA temp_store = MEMORY; PRAGMA cache_size = -16384")
    return database
