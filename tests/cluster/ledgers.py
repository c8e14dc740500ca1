"""A load that keeps books: each worker changes files in a folder of its own, and knows what they must hold.

Names are never used twice, so what happens twice is refused and seen. What failed is in doubt from then on: it may
have happened, wholly or in part, may still happen, and is not touched again. What counts as done is synced, names, too:
a mount that is alone may lose the last of them when it is killed (ADR 15).
"""

import os
from collections.abc import Callable, Sequence
from itertools import zip_longest
from pathlib import Path
from random import Random
from typing import Final

import attrs

from dwd.host.durable_files import sync_directory
from tests.cluster.mounted import InDoubt, Mounted, Violated
from tests.cluster.worker import Worker

_FILES_MAX: Final = 60
_SMALL_MAX: Final = 20_000
_LARGE: Final = (300_000, 2_000_000)
_LARGE_ONE_IN: Final = 25


@attrs.frozen
class Doubt:
    """What a name stood for before something failed, and after if it happened; None: nothing."""

    before: bytes | None
    after: bytes | None

    def allows(self, shown: bytes | None) -> bool:
        """Whether it can have come to this: the one or the other, or part of a change of the one into the other."""
        if shown in (self.before, self.after):
            return True
        if shown is None or self.after is None:
            return False
        before, after = self.before or b"", self.after
        able = min(len(before), len(after)) <= len(shown) <= max(len(before), len(after))
        return able and all(byte in pair for byte, pair in zip(shown, zip_longest(before, after), strict=False))


@attrs.define(eq=False)
class Ledger(Worker):
    """One worker, and its books."""

    mounts: Sequence[Mounted]  # its own first; what it wrote, it reads through all of them
    random: Random
    sure: dict[str, bytes] = attrs.field(factory=dict)
    doubtful: dict[str, Doubt] = attrs.field(factory=dict)
    _number: int = 0
    _is_prepared: bool = attrs.field(default=False, init=False)

    @property
    def own(self) -> Mounted:
        """Where it writes."""
        return self.mounts[0]

    @property
    def folder(self) -> Path:
        """Its folder."""
        return self.own.path / self.name

    def prepare(self) -> None:
        """Create its folder, unless that has been done."""
        if not self._is_prepared:
            self.folder.mkdir()
            self._is_prepared = True

    def start(self) -> None:
        """Begin."""
        self.prepare()
        super().start()

    def act(self) -> None:
        """One thing or another."""
        acts = [self._create, self._create, self._append, self._overwrite, self._read, self._read, self._folder]
        if len(self.sure) > _FILES_MAX:
            acts = [self._unlink]
        act: Callable[[], None] = self.random.choice(acts)
        if act in (self._append, self._overwrite, self._read) and not self.sure:
            act = self._create
        act()

    def _content(self) -> bytes:
        large = self.random.randrange(_LARGE_ONE_IN) == 0
        return self.random.randbytes(self.random.randint(*(_LARGE if large else (1, _SMALL_MAX))))

    def _fresh(self) -> int:
        self._number += 1
        return self._number

    def _create(self) -> None:
        number, content = self._fresh(), self._content()
        new, name = f"new{number}", f"f{number}"
        try:
            with self.journal.doing("create", self.own):
                _write(self.folder / new, os.O_CREAT | os.O_EXCL, 0, content)
        except InDoubt:
            self.doubtful[new] = Doubt(None, content)
            return
        try:
            with self.journal.doing("rename", self.own):
                (self.folder / new).rename(self.folder / name)
                sync_directory(self.folder)
        except InDoubt:
            self.doubtful[new] = self.doubtful[name] = Doubt(None, content)
            return
        self.sure[name] = content

    def _append(self) -> None:
        name, more = self._pick(), self.random.randbytes(self.random.randint(1, _SMALL_MAX))
        self._change("append", name, os.O_APPEND, 0, more, self.sure[name] + more)

    def _overwrite(self) -> None:
        name, piece = self._pick(), self.random.randbytes(self.random.randint(1, _SMALL_MAX))
        before = self.sure[name]
        at = self.random.randrange(len(before))
        self._change("overwrite", name, 0, at, piece, before[:at] + piece + before[at + len(piece) :])

    def _change(self, what: str, name: str, flags: int, at: int, piece: bytes, after: bytes) -> None:
        try:
            with self.journal.doing(what, self.own):
                _write(self.folder / name, flags, at, piece)
        except InDoubt:
            self.doubtful[name] = Doubt(self.sure.pop(name), after)
            return
        self.sure[name] = after

    def _read(self) -> None:
        name, mounted = self._pick(), self.random.choice(self.mounts)
        try:
            with self.journal.doing("read", mounted):
                shown = (mounted.path / self.name / name).read_bytes()
        except InDoubt:
            return
        if shown != self.sure[name]:
            raise Violated(f"{mounted.path / self.name / name}: {_difference(shown, self.sure[name])}")

    def _unlink(self) -> None:
        name = self._pick()
        try:
            with self.journal.doing("unlink", self.own):
                (self.folder / name).unlink()
                sync_directory(self.folder)
        except InDoubt:
            self.doubtful[name] = Doubt(self.sure[name], None)
        del self.sure[name]

    def _folder(self) -> None:
        made = self.folder / f"d{self._fresh()}"
        for what, act in (("mkdir", made.mkdir), ("rmdir", made.rmdir)):
            try:
                with self.journal.doing(what, self.own):
                    act()
                    sync_directory(self.folder)
            except InDoubt:
                return  # whether it is there is not looked at: check() passes over folders

    def _pick(self) -> str:
        return self.random.choice(list(self.sure))

    def check(self, root: Path) -> None:
        """Compare with what a mount shows, at `root`. Raises Violated."""
        folder = root / self.name
        shown = {entry.name for entry in folder.iterdir() if not entry.is_dir()}
        strange = sorted(shown - set(self.sure) - set(self.doubtful))
        if strange:
            raise Violated(f"{folder}: {len(strange)} files that were removed, or never made: {strange[:5]}")
        for name, content in self.sure.items():
            if name not in shown:
                raise Violated(f"{folder / name}: it is lost")
            found = (folder / name).read_bytes()
            if found != content:
                raise Violated(f"{folder / name}: {_difference(found, content)}")
        for name, doubt in self.doubtful.items():
            if not doubt.allows((folder / name).read_bytes() if name in shown else None):
                raise Violated(f"{folder / name}: it is neither what it was nor what it was to be, nor in between")


def _write(path: Path, flags: int, at: int, content: bytes) -> None:
    descriptor = os.open(path, os.O_WRONLY | flags)
    try:
        view = memoryview(content)
        while view:
            count = os.write(descriptor, view) if flags else os.pwrite(descriptor, view, at)
            view, at = view[count:], at + count
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _difference(shown: bytes, expected: bytes) -> str:
    if len(shown) != len(expected):
        same = next((at for at, pair in enumerate(zip(shown, expected, strict=False)) if pair[0] != pair[1]), None)
        where = "" if same is None else f", and they part at byte {same}"
        return f"it has {len(shown)} bytes and not {len(expected)}{where}"
    at = next(at for at, pair in enumerate(zip(shown, expected, strict=True)) if pair[0] != pair[1])
    count = sum(one != other for one, other in zip(shown, expected, strict=True))
    return f"{count} of {len(expected)} bytes are not what was written, from byte {at} on"
