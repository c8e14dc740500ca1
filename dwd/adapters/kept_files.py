"""DATA/unshipped: what this region had changed and another never had, when that became the home of it.

unshipped/REALM-EPOCH-HOME/path...    plain files, at their paths; a folder in the making has `.new` behind it
unshipped/REALM-EPOCH-HOME/(too long DIGEST)/name    if a path is too long, or leads through a link; `.path` has it
unshipped/REALM-EPOCH-HOME.txt    at the old home: modes, owners and names of all that it had changed
unshipped/region-N-differed-DIGEST/path...    the same of files that a comparison has found to differ from the home's,
    or of which a new home misses bytes that were here

Rules: a folder appears whole, by one rename, its files durable before. What an operator does with it is his affair:
this program deletes it only when he says so.
"""

import errno
import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

from blake3 import blake3

from dwd.adapters.durable_files import make_directories, sync_directory, sync_file
from dwd.model.errors import StoreFailed
from dwd.model.kept import KeptFolder
from dwd.model.shown import shown_name

FOLDER: Final = "unshipped"
_NEW: Final = ".new"
_NOTES: Final = ".txt"
_PATH_BYTES_MAX: Final = 4095  # PATH_MAX less the final NUL
_DEPTH_MAX: Final = 256  # what makes, walks and removes folders calls itself for each
_LOOKED_AT_MAX: Final = 10_000  # files of one folder; of others it is only said that there are some


class KeptFiles:
    """All of them. Everything blocks."""

    def __init__(self, data: Path) -> None:
        """`data`: the data folder."""
        self._path: Final = data / FOLDER

    def has(self, name: str) -> bool:
        """Whether that folder is there, whole."""
        return (self._path / name).is_dir()

    def names(self) -> Sequence[str]:
        """Where they are, as people are shown paths."""
        return [_shown(self._path / one) for one in self.folders()]

    def folders(self) -> Sequence[str]:
        """The names of those that are whole."""
        try:
            found = list(self._path.iterdir())
        except OSError:  # there are none, or an operator has just taken them away
            return ()
        return sorted(one.name for one in found if one.suffix not in {_NEW, _NOTES})

    def look(self, name: str) -> KeptFolder | None:
        """What is in one; None: it is not there."""
        top, notes = self._path / name, self._path / (name + _NOTES)
        try:
            status = top.stat()
            found = list(islice(_files(top), _LOOKED_AT_MAX + 1))
            noted = _shown(notes) if notes.exists() else ""
        except OSError:
            return None
        files = tuple(f"/{_shown(file.relative_to(top))}" for file, _ in found[:_LOOKED_AT_MAX])
        size = sum(size for _, size in found[:_LOOKED_AT_MAX])
        return KeptFolder(_shown(top), int(status.st_mtime), status.st_uid, files, size, len(found) > len(files), noted)

    def remove(self, name: str) -> None:
        """Delete one; broken off, the rest of it is still there. Raises StoreFailed."""
        try:
            shutil.rmtree(self._path / name)
            (self._path / (name + _NOTES)).unlink(missing_ok=True)
            sync_directory(self._path)
        except OSError as error:
            raise StoreFailed(f"{self._path / name}: {error.strerror or error}: delete it by hand") from error

    def begin(self, name: str) -> None:
        """A new folder, in the place of one that was broken off. Raises StoreFailed."""
        try:
            shutil.rmtree(self._path / (name + _NEW), ignore_errors=True)
            make_directories(self._path / (name + _NEW))
        except OSError as error:
            raise _failed(self._path, error) from error

    def append(self, name: str, path: bytes, offset: int, content: bytes) -> None:
        """Add bytes to a file of it; from its end up to `offset` is a hole. Raises StoreFailed."""
        try:
            file = self._inside(name, path)
            file.parent.mkdir(parents=True, exist_ok=True)
            with file.open("ab") as opened:
                opened.truncate(offset)
                opened.write(content)
        except OSError as error:
            raise _failed(self._path, error) from error

    def link(self, name: str, path: bytes, target: bytes) -> None:
        """Add a symbolic link to it. Raises StoreFailed."""
        try:
            link = self._inside(name, path)
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(os.fsdecode(target))
        except OSError as error:
            raise _failed(self._path, error) from error

    def note(self, name: str, text: str) -> None:
        """Write down beside it what its files do not show. Raises StoreFailed."""
        try:
            (self._path / (name + _NOTES)).write_text(text, encoding="utf-8")
            sync_file(self._path / (name + _NOTES))
        except OSError as error:
            raise _failed(self._path, error) from error

    def finish(self, name: str) -> None:
        """It is complete. Raises StoreFailed."""
        new = self._path / (name + _NEW)
        try:
            for folder, _, files in os.walk(new, topdown=False):
                for file in files:
                    if not (Path(folder) / file).is_symlink():
                        sync_file(Path(folder) / file)
                sync_directory(Path(folder))
            new.rename(self._path / name)
            sync_directory(self._path)
        except OSError as error:
            raise _failed(self._path, error) from error

    def _inside(self, name: str, path: bytes) -> Path:
        """Names of a volume are never '..', nor empty; its paths have any length. Raises OSError.

        Users say where links lead, and we may be root: nothing is written through one.
        """
        top = self._path / (name + _NEW)
        place = top / os.fsdecode(path.lstrip(b"/"))
        if len(os.fsencode(place)) <= _PATH_BYTES_MAX and path.count(b"/") <= _DEPTH_MAX and _is_direct(top, place):
            return place
        folder = path.rpartition(b"/")[0]
        short = f"(too long {blake3(folder).hexdigest(16)})"  # of two with one, a link would stand for the other's file
        note, place = top / f"{short}.path", top / short / place.name
        if not (_is_direct(top, note) and _is_direct(top, place)):
            raise OSError(errno.ELOOP, f"{shown_name(path)} would be written through a symbolic link")
        note.write_bytes(folder)
        return place


def _is_direct(top: Path, place: Path) -> bool:
    return os.path.realpath(place) == os.path.realpath(top) + str(place).removeprefix(str(top))


def _files(top: Path) -> Iterator[tuple[Path, int]]:
    """All below a folder that are no folders, with their sizes; an operator may be taking them away."""
    for folder, folders, names in os.walk(top):
        folders.sort()
        links = (one for one in folders if (Path(folder) / one).is_symlink())
        for file in (Path(folder) / one for one in sorted((*names, *links))):
            with suppress(FileNotFoundError):
                yield file, file.lstat().st_size


def _shown(path: Path) -> str:
    return shown_name(os.fsencode(path))


def _failed(path: Path, error: OSError) -> StoreFailed:
    return StoreFailed(f"{path}: {error.strerror}: what was never shipped cannot be kept there, so nothing replaces it")
