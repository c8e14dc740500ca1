"""A disk that a power cut can meet at any moment: what it holds for good, and what it may or may not hold besides.

Theory of operation. Every file and folder has a durable state and the changes since, oldest first. fsync and fdatasync
of a file make the changes of its content durable (its size with them); fsync of a folder makes the changes of its names
so. An image, which is what a power cut may leave, takes any of the other changes:

* A write is kept as the sectors that it touched, as they were in memory just after it: so a later write that is kept
  brings along what earlier ones put in the same sectors. It may be torn: some of its sectors are kept, from the front
  or the back; a file that it made longer has its new length then, and zeros.
* A change of names is kept or not, each by itself: creations, removals, renames, in any combination. A rename is one
  change (no file system splits it), also across folders, where a sync of either makes it durable.
* A file that is synced, but whose name is not, is not there.

This is the strictest reading of POSIX. What ext4 does (data=ordered; names change in order, and any fsync makes all
that came before durable) leaves a part of these images; cutting.py has those always in its sample.
"""

import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import attrs
from xxhash import xxh3_128_digest

from tests.power_cuts.recording import Change

SECTOR_BYTES: Final = 512
_LARGE_BYTES: Final = 1 << 20
_EMPTY_DIGEST: Final = xxh3_128_digest(b"")


@attrs.frozen
class Tear:
    """Of one write, only these sectors reach the disk, counted from its first."""

    order: int
    first: int
    last: int  # not this one


@attrs.frozen
class Choice:
    """Which changes that nothing vouches for reached the disk."""

    kept: frozenset[int]
    tear: Tear | None = None


@attrs.frozen
class _Write:
    order: int
    start: int  # of a sector
    sectors: bytes  # the last one may be cut at the end of the file
    size: int  # of the file, at least


@attrs.frozen
class _Resize:
    order: int
    size: int


@attrs.define(eq=False)
class _File:
    durable: bytearray
    current: bytearray
    changes: list[_Write | _Resize] = attrs.Factory(list)
    digests: dict[bytes, bytes] = attrs.Factory(dict)  # of images of this version; their contents would be gigabytes
    durable_digest: bytes = b""

    def image(self, choice: Choice) -> bytes:
        """What is in the file then."""
        content = bytearray(self.durable)
        for one in self._kept(choice):
            _perform(content, one, choice.tear if choice.tear and choice.tear.order == one.order else None)
        return bytes(content)

    def digest(self, choice: Choice) -> bytes:
        kept = self._kept(choice)
        torn = choice.tear if choice.tear and any(one.order == choice.tear.order for one in kept) else None
        key = xxh3_128_digest(repr(([one.order for one in kept], torn)).encode())
        if key not in self.digests:
            self.digests[key] = self._told_apart(choice, key)
        return self.digests[key]

    def _told_apart(self, choice: Choice, key: bytes) -> bytes:
        """By the bytes; those of a large file by what was kept, which may call two images different that are alike."""
        if len(self.current) < _LARGE_BYTES:
            return xxh3_128_digest(self.image(choice))
        if not self.durable_digest:
            self.durable_digest = xxh3_128_digest(bytes(self.durable))
        return xxh3_128_digest(self.durable_digest + key)

    def _kept(self, choice: Choice) -> "list[_Write | _Resize]":
        return [one for one in self.changes if one.order in choice.kept]

    def settle(self, orders: frozenset[int]) -> None:
        for one in [one for one in self.changes if one.order in orders]:
            _perform(self.durable, one, None)
            self.changes.remove(one)
        self.digests.clear()
        self.durable_digest = b""


@attrs.frozen(eq=False)
class _Naming:
    """A change of names: each name of each folder, and what it stands for afterwards (None: nothing)."""

    order: int
    names: Sequence[tuple["_Folder", str, "_File | _Folder | None"]]


@attrs.define(eq=False)
class _Folder:
    durable: dict[str, "_File | _Folder"]
    current: dict[str, "_File | _Folder"]
    changes: list[_Naming] = attrs.Factory(list)
    hot: bool = False  # something in or below it has changed since the recording began
    cold_digest: bytes = b""

    def image(self, choice: Choice) -> dict[str, "_File | _Folder"]:
        names = dict(self.durable)
        for change in self.changes:
            if change.order in choice.kept:
                _rename(self, names, change)
        return names


def _perform(content: bytearray, change: _Write | _Resize, tear: Tear | None) -> None:
    size = len(content)
    if isinstance(change, _Resize):
        del content[change.size :]
        content.extend(bytes(max(0, change.size - size)))
        return
    content.extend(bytes(max(0, change.size - size)))
    first, last = (tear.first, tear.last) if tear else (0, len(change.sectors))
    part = change.sectors[first * SECTOR_BYTES : last * SECTOR_BYTES] if tear else change.sectors
    at = change.start + first * SECTOR_BYTES
    content[at : at + len(part)] = part


def _rename(folder: _Folder, names: dict[str, _File | _Folder], change: _Naming) -> None:
    for where, name, target in change.names:
        if where is folder and target is None:
            names.pop(name, None)
        elif where is folder and target is not None:
            names[name] = target


class VolatileDisk:
    """Folders, as a recording's changes find and leave them."""

    def __init__(self, root: Path) -> None:
        """With what is in the folder now, all of it durable."""
        self._path = str(root)
        self._inodes: dict[int, _File | _Folder] = {}
        self._above: dict[int, tuple[_Folder, ...]] = {}  # by inode, of files that were there at first
        self._root = self._load(root)
        self._order = 0
        self._changes: dict[int, _Write | _Resize | _Naming] = {}  # that nothing vouches for
        self._written: dict[int, _File] = {}  # which file such a change is of
        self._syncs: dict[tuple[int, int], frozenset[int]] = {}  # under way, by process and number

    def _load(self, path: Path, above: tuple[_Folder, ...] = ()) -> _Folder:
        folder = _Folder({}, {}, cold_digest=os.fsencode(path))
        if path.is_dir():
            self._inodes[path.stat().st_ino] = folder
            for entry in sorted(os.scandir(path), key=lambda entry: entry.name):
                if entry.is_dir(follow_symlinks=False):
                    folder.durable[entry.name] = self._load(Path(entry), (*above, folder))
                elif entry.is_file(follow_symlinks=False):
                    content = Path(entry).read_bytes()
                    folder.durable[entry.name] = file = _File(bytearray(content), bytearray(content))
                    self._inodes[entry.inode()] = file
                    self._above[entry.inode()] = (*above, folder)
        folder.current = dict(folder.durable)
        return folder

    # ---- what happens ----

    def take(self, change: Change) -> int | None:
        """A change; the order that it was given, if it can be lost."""
        match change.kind:
            case "c" | "d":
                new: _File | _Folder = (
                    _File(bytearray(), bytearray()) if change.kind == "c" else _Folder({}, {}, [], True)
                )
                self._inodes[change.inode] = new
                return self._name([(change.path, new)])
            case "u":
                return self._name([(change.path, None)])
            case "r":
                folder, name = self._at(change.path)
                moved = folder.current.get(name)
                return None if moved is None else self._name([(change.path, None), (change.other, moved)])
            case "w" | "t":
                return self._content(change)
            case "b":
                self._syncs[change.size, change.offset] = self._vouched_for(self._inodes.get(change.inode))
            case _:
                self._settle(self._syncs.pop((change.size, change.offset)))
        return None

    def _content(self, change: Change) -> int | None:
        file = self._inodes.get(change.inode)
        assert isinstance(file, _File), change
        if change.kind == "t" and change.size == len(file.current):
            return None
        self._order += 1
        made: _Write | _Resize
        if change.kind == "t":
            made = _Resize(self._order, change.size)
            _perform(file.current, made, None)
        else:
            end = change.offset + len(change.data)
            file.current.extend(bytes(max(0, end - len(file.current))))
            file.current[change.offset : end] = change.data
            start = change.offset // SECTOR_BYTES * SECTOR_BYTES
            made = _Write(self._order, start, bytes(file.current[start : -(-end // SECTOR_BYTES) * SECTOR_BYTES]), end)
        for folder in self._above.pop(change.inode, ()):
            folder.hot = True
        file.changes.append(made)
        self._changes[self._order], self._written[self._order] = made, file
        return self._order

    def _name(self, given: Sequence[tuple[str, _File | _Folder | None]]) -> int:
        self._order += 1
        names = []
        for path, target in given:
            folder, name = self._at(path)
            names.append((folder, name, target))
            if target is None:
                folder.current.pop(name, None)
            else:
                folder.current[name] = target
        change = _Naming(self._order, names)
        for folder in {id(folder): folder for folder, _, _ in names}.values():
            folder.changes.append(change)
        self._changes[self._order] = change
        return self._order

    def _at(self, path: str) -> tuple[_Folder, str]:
        folder = self._root
        *above, name = os.path.relpath(path, self._path).split("/")
        folder.hot = True
        for part in above:
            found = folder.current[part]
            assert isinstance(found, _Folder), path
            folder = found
            folder.hot = True
        return folder, name

    def _vouched_for(self, synced: _File | _Folder | None) -> frozenset[int]:
        return frozenset(() if synced is None else (one.order for one in synced.changes))

    def _settle(self, orders: frozenset[int]) -> None:
        for order in sorted(orders):
            change = self._changes.pop(order, None)
            if isinstance(change, _Naming):
                for folder, _, _ in change.names:
                    if change in folder.changes:
                        _rename(folder, folder.durable, change)
                        folder.changes.remove(change)
        for file in {id(file): file for order in orders if (file := self._written.pop(order, None))}.values():
            file.settle(orders)

    def settle(self) -> None:
        """Time goes by: the kernel writes all of it, unasked."""
        self._settle(frozenset(self._changes))

    # ---- what a power cut may leave ----

    def at_risk(self) -> list[int]:
        """The changes that nothing vouches for, oldest first."""
        return list(self._changes)

    def sectors(self, order: int) -> int:
        """How many sectors a change wrote; none, if it was no write."""
        change = self._changes.get(order)
        return -(-len(change.sectors) // SECTOR_BYTES) if isinstance(change, _Write) else 0

    def is_naming(self, order: int) -> bool:
        """Whether a change was one of names."""
        return isinstance(self._changes.get(order), _Naming)

    def digest(self, choice: Choice) -> bytes:
        """What tells two images apart."""
        return self._digest(self._root, choice)

    def _digest(self, folder: _Folder, choice: Choice) -> bytes:
        parts: list[bytes] = []
        for name, found in sorted(folder.image(choice).items()):
            parts += name.encode(), b"/"
            if isinstance(found, _File):
                parts.append(found.digest(choice))
            elif not (found.durable or found.changes):  # as most of a brick's 256 are
                parts.append(_EMPTY_DIGEST if found.hot else found.cold_digest)
            else:
                parts.append(self._digest(found, choice) if found.hot else found.cold_digest)
        return xxh3_128_digest(b"\0".join(parts))

    def lay_out(self, choice: Choice, path: Path, laid: dict[str, int]) -> None:
        """Make a folder what an image is. `laid`: what earlier calls put there.

        Folders of shards that no change concerns stay: they are many, and a start changes nothing in them.
        """
        os.makedirs(path, exist_ok=True)
        _lay_out(self._root, choice, str(path), laid)


def _lay_out(folder: _Folder, choice: Choice, path: str, laid: dict[str, int]) -> None:
    wanted = folder.image(choice)
    there = set()
    for entry in list(os.scandir(path)):
        if isinstance(wanted.get(entry.name), _Folder if entry.is_dir(follow_symlinks=False) else _File):
            there.add(entry.name)
        else:
            _remove(entry)
    for name, found in wanted.items():
        below = f"{path}/{name}"
        if isinstance(found, _Folder):
            is_there = name in there
            if is_there and not found.hot and "/shards/" in below and laid.get(below) == id(found):
                continue
            if not is_there:
                os.mkdir(below, 0o700)
            _lay_out(found, choice, below, laid)
        else:
            Path(below).write_bytes(found.image(choice))
    laid[path] = id(folder)


def _remove(entry: "os.DirEntry[str]") -> None:
    if entry.is_dir(follow_symlinks=False):
        shutil.rmtree(entry.path)
    else:
        os.unlink(entry.path)
