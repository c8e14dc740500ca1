"""Open files and directories, by the number that the kernel has for each.

A background store that failed is told by fsync, once to every handle that was open then, as the kernel's errseq does
it. If fsync has told nobody, whoever opens the file next hears it there: one program may write, and another see to it
that it is durable. The next write or close through each handle tells it earlier, once; that counts for nothing, for who
ends with a descriptor that was handed down does not listen. Such a file is torn until fsync has told of it, or it is
emptied: no rename puts it in the place of another.
"""

import os
from typing import Final, TypeVar

import msgspec

from dwd.model.ids import InodeNumber
from dwfs.cache.inodes import Asked
from dwfs.cache.kept_pages import KeptPages, RefusedPages
from dwfs.cache.pages import DirectoryPage
from dwfs.calls import Call
from dwfs.slowness import Listing

_DURABLE_FLAGS: Final = os.O_SYNC | os.O_DSYNC
_UNTOLD_MAX: Final = 10_000  # files that nobody has open; the oldest are forgotten


class FileHandle(msgspec.Struct, eq=False):
    """One open file."""

    number: InodeNumber
    append: bool
    writes: bool
    durable: bool  # every write is on stable storage before it returns
    errors_seen: int  # of the file's, what fsync need not tell
    errors_hinted: int  # what write and close need not
    opener: int  # the process that opened it, as the kernel calls it here; 0: not known
    spell: int  # Coherence.spell when it was opened
    keeps_pages: bool  # that the kernel has of the file from before
    uncapped: int = 1  # the spell in which the file was seen to have no capability; in the first the kernel looks
    atime_due: bool = True  # the next read looks whether the access time changes


class DirectoryHandle(msgspec.Struct, eq=False):
    """One open directory, the page of it that was read last, and the next, asked for already."""

    number: InodeNumber
    opener: int
    page: DirectoryPage | None = None
    ahead: tuple[Asked, Call] | None = None
    forgotten: int = 0  # times that the mount had forgotten all it knew when the page was asked for
    sheds: int = 0  # times that it had forgotten some of it when the page was made
    listing: Listing | None = None  # of a large one: what it takes


class _OpenFile(msgspec.Struct, eq=False):
    """What all handles of one file share."""

    handles: int = 0
    writers: int = 0
    errors: int = 0  # rises with every failure
    told: int = 0  # up to which of them fsync has told somebody
    errno: int = 0  # of the last


_Handle = TypeVar("_Handle", FileHandle, DirectoryHandle)


class Handles:
    """The tables of both kinds."""

    def __init__(self) -> None:
        self._next = 1
        self._closed: tuple[int, int] = (0, 0)  # the last handle that was, and who had opened it
        self._kept = KeptPages()
        self.refused = RefusedPages()
        self._files: dict[int, FileHandle] = {}
        self._directories: dict[int, DirectoryHandle] = {}
        self._open: dict[InodeNumber, _OpenFile] = {}
        self._untold: dict[InodeNumber, int] = {}  # the errno of failures that are for who opens the file next
        self.unheard: set[InodeNumber] = set()  # those of them that failed while closed, until an fsync tells
        self.torn: dict[InodeNumber, int] = {}  # the errno; as many as are untold

    def open_file(self, number: InodeNumber, flags: int, *, durable: bool, opener: int = 0, spell: int = 0) -> int:
        """Add an open file."""
        shared = self._open.get(number)
        if shared is None:
            untold = self._untold.pop(number, 0)
            shared = self._open[number] = _OpenFile(errors=int(untold > 0), errno=untold)
        shared.handles += 1
        handle = FileHandle(
            number,
            append=bool(flags & os.O_APPEND),
            writes=flags & os.O_ACCMODE != os.O_RDONLY,
            durable=durable or bool(flags & _DURABLE_FLAGS),
            errors_seen=shared.told,
            errors_hinted=shared.errors,
            opener=opener,
            spell=spell,
            keeps_pages=self._kept.open(number, spell),
        )
        shared.writers += handle.writes
        return self._add(self._files, handle)

    def file(self, fh: int) -> FileHandle:
        """An open file."""
        return self._files[fh]

    def close_file(self, fh: int) -> FileHandle:
        """Remove an open file."""
        handle = self._files.pop(fh)
        self._closed = fh, handle.opener
        shared = self._open[handle.number]
        shared.handles -= 1
        shared.writers -= handle.writes
        if not shared.handles:
            del self._open[handle.number]
            if shared.told != shared.errors:
                self._keep(handle.number, shared.errno)
        return handle

    def is_open(self, number: InodeNumber) -> bool:
        """Whether a file is open."""
        return number in self._open

    def is_open_for_writing(self, number: InodeNumber) -> bool:
        """Whether a file's bytes may change through a descriptor."""
        shared = self._open.get(number)
        return shared is not None and shared.writers > 0

    def open_directory(self, number: InodeNumber, opener: int = 0) -> int:
        """Add an open directory."""
        return self._add(self._directories, DirectoryHandle(number, opener))

    def directory(self, fh: int) -> DirectoryHandle:
        """An open directory."""
        return self._directories[fh]

    def directories_of(self, number: InodeNumber) -> list[DirectoryHandle]:
        """The handles of one directory."""
        return [handle for handle in self._directories.values() if handle.number == number]

    def close_directory(self, fh: int) -> DirectoryHandle:
        """Remove an open directory."""
        handle = self._directories.pop(fh)
        self._closed = fh, handle.opener
        return handle

    def opener(self, fh: int) -> int:
        """Who opened a file or directory, also the one that has just been closed; 0: not known."""
        handle = self._files.get(fh) or self._directories.get(fh)
        if handle is not None:
            return handle.opener
        closed, opener = self._closed
        return opener if fh == closed else 0

    def number_of(self, fh: int) -> int:
        """The inode of a file or directory that is open; 0: it is not any more."""
        handle = self._files.get(fh) or self._directories.get(fh)
        return 0 if handle is None else handle.number

    def failed(self, number: InodeNumber, errno: int) -> bool:
        """Bytes of a file could not be stored; False when nobody has it open who could hear of it now."""
        self.refused.add(number)
        self.torn[number] = errno
        if len(self.torn) > _UNTOLD_MAX:
            del self.torn[next(iter(self.torn))]
        shared = self._open.get(number)
        if shared is None:
            self.unheard.add(number)
            self._keep(number, errno)
            return False
        shared.errors += 1
        shared.errno = errno
        return True

    def take_error(self, handle: FileHandle) -> int:
        """For fsync: the errno of a failure that it has not told this handle, or 0."""
        shared = self._open[handle.number]
        if handle.errors_seen == shared.errors:
            return 0
        handle.errors_seen = handle.errors_hinted = shared.told = shared.errors
        self.unheard.discard(handle.number)
        self.torn.pop(handle.number, None)
        return shared.errno

    def hint_error(self, handle: FileHandle) -> int:
        """For write and close: the errno of a failure since it was opened that this handle has not heard of, or 0."""
        shared = self._open[handle.number]
        if handle.errors_hinted == shared.errors:
            return 0
        handle.errors_hinted = shared.errors
        return shared.errno

    def _keep(self, number: InodeNumber, errno: int) -> None:
        self._untold[number] = errno
        if len(self._untold) > _UNTOLD_MAX:
            oldest = next(iter(self._untold))
            del self._untold[oldest]
            self.unheard.discard(oldest)

    def _add(self, table: dict[int, _Handle], handle: _Handle) -> int:
        fh = self._next
        self._next += 1
        table[fh] = handle
        return fh
