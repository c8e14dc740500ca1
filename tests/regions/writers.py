"""A workload for an active-active directory, and the check of its acknowledged writes.

All data consists of unique random blocks, and no writer overwrites another's block. So regardless of renames and
conflict copies, a block whose fsync returned must be in some file, unless its writer removed or overwrote it. A file
that no other writer touched must be complete and at its path. After an unacknowledged overwrite, each position must
hold either the old block or the new one.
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
_BLOCK: Final = 1024
_BLOCKS: Final = (1, 1, 2, 4, 16, 160)  # file sizes in blocks: small files go in the log, large ones in segments
_DIRECTORY_S: Final = 20  # after this time all writers move to a new directory, which each tries to create
_WRITERS_MAX: Final = 3  # per file
_EXPECTED_ERRNOS: Final = frozenset(
    {errno.EIO, errno.EROFS, errno.ENOENT, errno.ESTALE}
)  # while regions are lost or replaced


def block_digests(content: bytes) -> Iterator[bytes]:
    """Return the digest of each block."""
    return (hashlib.sha256(content[offset : offset + _BLOCK]).digest() for offset in range(0, len(content), _BLOCK))


@attrs.frozen
class Written:
    """An acknowledged write."""

    path: str
    blocks: tuple[bytes, ...]
    when: str
    is_alone: bool  # no other writer uses this path
    unacknowledged: tuple[bytes, ...] = ()  # blocks of an overwrite that was not acknowledged


@attrs.define(eq=False)
class Writer:
    """A thread that writes to one realm through one region's mount."""

    mount: Path
    realm: str
    number: int  # index of the region, from 0
    rng: random.Random
    pause_s: float = 0.5  # maximum pause between operations
    contested_s: float = 4  # how long all writers compete for the same name
    written: list[Written] = attrs.field(factory=list)
    counts: Counter[str] = attrs.field(factory=Counter)
    violations: list[str] = attrs.field(factory=list)
    _contested_blocks: Counter[str] = attrs.field(factory=Counter)  # blocks written to each file that all writers share

    def run(self, stop: threading.Event) -> None:
        """Run random operations until `stop` is set."""
        steps = [self._create, self._create, self._create, self._overwrite, self._rename, self._remove]
        steps += [self._write_contested] * (2 if self.realm == SHARED else 0)
        while not stop.wait(self.rng.uniform(0, self.pause_s)):
            try:
                self.rng.choice(steps)()
            except OSError as error:
                self.counts[f"{self.realm} {errno.errorcode[error.errno or 0]}"] += 1
                if error.errno not in _EXPECTED_ERRNOS:
                    self.violations.append(f"{time.strftime('%T')} {self.mount}/{self.realm}: {error}")
            else:
                self.counts[self.realm] += 1

    def _in_directory(self, name: str) -> str:
        directory = f"{self.realm}/{int(time.monotonic() / _DIRECTORY_S)}"
        if not os.access(self.mount / directory, os.F_OK):
            with contextlib.suppress(FileExistsError):
                (self.mount / directory).mkdir()
        return f"{directory}/{name}"

    def _new_path(self) -> str:
        return self._in_directory(f"r{self.number}-{self.counts.total()}")

    def _create(self) -> None:
        self._write(self._new_path(), 0, self.rng.choice(_BLOCKS), is_alone=True)

    def _write_contested(self) -> None:
        path = self._in_directory(f"all-{int(time.monotonic() / self.contested_s)}")
        self._contested_blocks[path] += 1
        self._write(path, self._contested_blocks[path] * _WRITERS_MAX + self.number, 1, is_alone=False)

    def _write(self, path: str, block_index: int, count: int, *, is_alone: bool) -> None:
        content = os.urandom(count * _BLOCK)
        file = os.open(self.mount / path, os.O_CREAT | os.O_WRONLY, 0o644)
        try:
            os.pwrite(file, content, block_index * _BLOCK)
            os.fsync(file)
            self.written.append(Written(path, tuple(block_digests(content)), time.strftime("%T"), is_alone))
        finally:
            os.close(file)

    def _overwrite(self) -> None:
        written = self._pop_own_file()
        if written is None:
            self._create()
            return
        content = os.urandom(len(written.blocks) * _BLOCK)
        self.written.append(attrs.evolve(written, is_alone=False, unacknowledged=tuple(block_digests(content))))
        file = os.open(self.mount / written.path, os.O_WRONLY)
        try:
            os.pwrite(file, content, 0)
            os.fsync(file)
            self.written[-1] = attrs.evolve(written, blocks=tuple(block_digests(content)), when=time.strftime("%T"))
        finally:
            os.close(file)

    def _pop_own_file(self) -> Written | None:
        own = [index for index, written in enumerate(self.written) if written.is_alone]
        return self.written.pop(self.rng.choice(own)) if own else None

    def _rename(self) -> None:
        """Rename a file. It must exist under one of the two names, whether or not the rename is acknowledged."""
        path, written = self._new_path(), self._pop_own_file()
        if written is None:
            self._create()
            return
        self.written.append(attrs.evolve(written, is_alone=False))
        (self.mount / written.path).rename(self.mount / path)
        self.written[-1] = attrs.evolve(written, path=path)

    def _remove(self) -> None:
        written = self._pop_own_file()
        if written is None:
            self._create()
        else:
            (self.mount / written.path).unlink()


def missing_writes(written: Iterable[Written], files: Iterable[tuple[str, bytes]]) -> list[Written]:
    """Return the writes that are not found in `files`, which are pairs of path and content."""
    complete_files = {(path, tuple(block_digests(content))) for path, content in files}
    all_blocks = {block for _, digests in complete_files for block in digests}

    def is_present(written: Written) -> bool:
        if written.is_alone:
            return (written.path, written.blocks) in complete_files
        alternatives = zip(written.blocks, written.unacknowledged or written.blocks, strict=True)
        return all(old in all_blocks or new in all_blocks for old, new in alternatives)

    return [written for written in written if not is_present(written)]
