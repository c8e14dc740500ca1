"""The load of the regions' ordeal, and what it was promised.

All that is written is made of blocks of noise, each unlike any other, and nobody writes where another's block is.
So whatever is renamed or kept as a conflict: a block whose fsync returned must be in some file, unless its writer
removed it or wrote over it; and a file that nobody else touched must be at its path, whole. Where a write over blocks
was not acknowledged, each place must have the old block or the new.
"""

import contextlib
import errno
import hashlib
import os
import random
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import attrs

SHARED: Final = "shared"  # active-active
OWNED: Final = "owned"  # has a home, at level local, and is promoted
SAFE: Final = "safe"  # has a home, at level quorum, and fails over by itself
_BLOCK: Final = 1024
_BLOCKS: Final = (1, 1, 2, 4, 16, 160)  # of a file: some go in the log, some in segments
_FOLDER_S: Final = 20  # then all go on in another, which each makes
_WRITERS_MAX: Final = 3  # of one file
_FAILS: Final = frozenset({errno.EIO, errno.EROFS, errno.ENOENT, errno.ESTALE})  # while regions are lost or replaced


def blocks(content: bytes) -> Iterator[bytes]:
    """Their digests."""
    return (hashlib.sha256(content[at : at + _BLOCK]).digest() for at in range(0, len(content), _BLOCK))


@attrs.frozen
class Written:
    """What was acknowledged."""

    path: str
    blocks: tuple[bytes, ...]
    when: str
    is_alone: bool  # nobody else writes to that path
    doubted: tuple[bytes, ...] = ()  # were written over them, and not acknowledged


@attrs.define(eq=False)
class Writer:
    """One thread, in one realm of one region's mount."""

    mount: Path
    realm: str
    number: int  # of its region, from 0
    chance: random.Random
    pause_s: float = 0.5  # between two operations, at most
    contested_s: float = 4  # for so long all want the same name
    written: list[Written] = attrs.field(factory=list)
    counts: Counter[str] = attrs.field(factory=Counter)
    violations: list[str] = attrs.field(factory=list)
    succeeded: float = 0.0  # when it last did
    _places: Counter[str] = attrs.field(factory=Counter)  # how many blocks it has put into a file that all write to

    def run(self, over: threading.Event) -> None:
        """Until it is over."""
        steps = [self._create, self._create, self._create, self._overwrite, self._rename, self._remove]
        steps += [self._contest] * (2 if self.realm == SHARED else 0)
        while not over.wait(self.chance.uniform(0, self.pause_s)):
            try:
                self.chance.choice(steps)()
            except OSError as error:
                self.counts[f"{self.realm} {errno.errorcode[error.errno or 0]}"] += 1
                if error.errno not in _FAILS:
                    self.violations.append(f"{time.strftime('%T')} {self.mount}/{self.realm}: {error}")
            else:
                self.counts[self.realm] += 1

    def _in_folder(self, name: str) -> str:
        folder = f"{self.realm}/{int(time.monotonic() / _FOLDER_S)}"
        if not os.access(self.mount / folder, os.F_OK):
            with contextlib.suppress(FileExistsError):
                (self.mount / folder).mkdir()
        return f"{folder}/{name}"

    def _new_path(self) -> str:
        return self._in_folder(f"r{self.number}-{self.counts.total()}")

    def _create(self) -> None:
        self._write(self._new_path(), 0, self.chance.choice(_BLOCKS), is_alone=True)

    def _contest(self) -> None:
        path = self._in_folder(f"all-{int(time.monotonic() / self.contested_s)}")
        self._places[path] += 1
        self._write(path, self._places[path] * _WRITERS_MAX + self.number, 1, is_alone=False)

    def _write(self, path: str, place: int, count: int, *, is_alone: bool) -> None:
        content = os.urandom(count * _BLOCK)
        file = os.open(self.mount / path, os.O_CREAT | os.O_WRONLY, 0o644)
        try:
            os.pwrite(file, content, place * _BLOCK)
            os.fsync(file)
            self.written.append(Written(path, tuple(blocks(content)), time.strftime("%T"), is_alone))
            self.succeeded = time.monotonic()
        finally:
            os.close(file)

    def _overwrite(self) -> None:
        one = self._take_one()
        if one is None:
            self._create()
            return
        content = os.urandom(len(one.blocks) * _BLOCK)
        self.written.append(attrs.evolve(one, is_alone=False, doubted=tuple(blocks(content))))
        file = os.open(self.mount / one.path, os.O_WRONLY)
        try:
            os.pwrite(file, content, 0)
            os.fsync(file)
            self.written[-1] = attrs.evolve(one, blocks=tuple(blocks(content)), when=time.strftime("%T"))
        finally:
            os.close(file)

    def _take_one(self) -> Written | None:
        own = [at for at, one in enumerate(self.written) if one.is_alone]
        return self.written.pop(self.chance.choice(own)) if own else None

    def _rename(self) -> None:
        """Under either name it is there, whether or not this is acknowledged."""
        path, one = self._new_path(), self._take_one()
        if one is None:
            self._create()
            return
        self.written.append(attrs.evolve(one, is_alone=False))
        (self.mount / one.path).rename(self.mount / path)
        if self.realm != OWNED:  # of what a lost home had not shipped files are kept, and not renamings
            self.written[-1] = attrs.evolve(one, path=path)

    def _remove(self) -> None:
        one = self._take_one()
        if one is None:
            self._create()
        else:
            (self.mount / one.path).unlink()


def size_of(written: Iterable[Written]) -> int:
    """In bytes."""
    return _BLOCK * sum(len(one.blocks) for one in written)


def lacking(written: Iterable[Written], files: Iterable[tuple[str, bytes]]) -> list[Written]:
    """What is not in these files, given by path and content."""
    whole = {(path, tuple(blocks(content))) for path, content in files}
    anywhere = {block for _, its in whole for block in its}

    def is_there(one: Written) -> bool:
        if one.is_alone:
            return (one.path, one.blocks) in whole
        places = zip(one.blocks, one.doubted or one.blocks, strict=True)
        return all(old in anywhere or new in anywhere for old, new in places)

    return [one for one in written if not is_there(one)]
