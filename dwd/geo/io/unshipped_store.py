"""DATA/unshipped: local changes that another region had not received when it became the primary.

    REALM-EPOCH-HOME/path...
        Plain files at their original paths. An incomplete directory has the suffix `.new`.
    REALM-EPOCH-HOME/(too long DIGEST)/name
        A file whose path is too long or passes through a symbolic link. A `.path` file holds the original path.
    REALM-EPOCH-HOME.txt
        On the former primary: the modes, owners and names of everything that it had changed.
    region-N-differed-DIGEST/path...
        Files that a comparison found to differ from the primary's, or that have data which a new primary lacks.

Each directory appears atomically, by a rename after its files are durable. It then belongs to the operator, and is
deleted only on request.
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

from dwd.host.durable_files import make_directories, sync_directory, sync_file
from dwd.model.errors import StoreFailed
from dwd.model.escaping import shown_name
from dwd.model.unshipped import UnshippedDirectory

FOLDER: Final = "unshipped"
NEW: Final = ".new"
_NOTES: Final = ".txt"
_PATH_BYTES_MAX: Final = 4095  # PATH_MAX less the final NUL
_DEPTH_MAX: Final = 256  # creating, walking and removing directories recurses once per level
LOOKED_AT_MAX: Final = 10_000  # files listed per directory; beyond this, only the existence of more is reported


class UnshippedStore:
    """The conflict branches in DATA/unshipped, one directory each. All methods block."""

    def __init__(self, data: Path, folder: str = FOLDER) -> None:
        """Use the unshipped directory inside the data directory `data`."""
        self._path: Final = data / folder

    def has(self, name: str) -> bool:
        """Return whether a complete branch with this name exists."""
        return (self._path / name).is_dir()

    def names(self) -> Sequence[str]:
        """Return the paths of the complete branches, escaped for display."""
        return [_shown(self._path / one) for one in self.folders()]

    def folders(self) -> Sequence[str]:
        """Return the names of the complete branches."""
        try:
            found = list(self._path.iterdir())
        except OSError:  # there are none, or an operator has just removed them
            return ()
        return sorted(one.name for one in found if one.suffix not in {NEW, _NOTES})

    def look(self, name: str) -> UnshippedDirectory | None:
        """Describe a branch's contents, or return None if it does not exist."""
        top, notes = self._path / name, self._path / (name + _NOTES)
        try:
            status = top.stat()
            found = list(islice(_files(top), LOOKED_AT_MAX + 1))
            noted = _shown(notes) if notes.exists() else ""
        except OSError:
            return None
        files = tuple(f"/{_shown(file.relative_to(top))}" for file, _ in found[:LOOKED_AT_MAX])
        size = sum(size for _, size in found[:LOOKED_AT_MAX])
        return UnshippedDirectory(
            _shown(top), int(status.st_mtime), status.st_uid, files, size, len(found) > len(files), noted
        )

    def remove(self, name: str) -> None:
        """Delete a branch. An interrupted deletion leaves the remainder in place. Raises StoreFailed."""
        try:
            shutil.rmtree(self._path / name)
            (self._path / (name + _NOTES)).unlink(missing_ok=True)
            sync_directory(self._path)
        except OSError as error:
            raise StoreFailed(f"{self._path / name}: {error.strerror or error}; delete it manually") from error

    def begin(self, name: str) -> None:
        """Start a new branch, replacing any incomplete one with that name. Raises StoreFailed."""
        try:
            shutil.rmtree(self._path / (name + NEW), ignore_errors=True)
            make_directories(self._path / (name + NEW))
        except OSError as error:
            raise save_failed(self._path, error) from error

    def append(self, name: str, path: bytes, offset: int, content: bytes) -> None:
        """Append data to a file in a branch, leaving a hole up to `offset`. Raises StoreFailed."""
        try:
            file = self._inside(name, path)
            file.parent.mkdir(parents=True, exist_ok=True)
            with file.open("ab") as opened:
                opened.truncate(offset)
                opened.write(content)
        except OSError as error:
            raise save_failed(self._path, error) from error

    def link(self, name: str, path: bytes, target: bytes) -> None:
        """Add a symbolic link to a branch. Raises StoreFailed."""
        try:
            link = self._inside(name, path)
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(os.fsdecode(target))
        except OSError as error:
            raise save_failed(self._path, error) from error

    def note(self, name: str, text: str) -> None:
        """Write a notes file next to a branch, for metadata that its files do not show. Raises StoreFailed."""
        try:
            (self._path / (name + _NOTES)).write_text(text, encoding="utf-8")
            sync_file(self._path / (name + _NOTES))
        except OSError as error:
            raise save_failed(self._path, error) from error

    def finish(self, name: str) -> None:
        """Make a branch durable and rename it into place. Raises StoreFailed."""
        new = self._path / (name + NEW)
        try:
            for folder, _, files in os.walk(new, topdown=False):
                for file in files:
                    if not (Path(folder) / file).is_symlink():
                        sync_file(Path(folder) / file)
                sync_directory(Path(folder))
            new.rename(self._path / name)
            sync_directory(self._path)
        except OSError as error:
            raise save_failed(self._path, error) from error

    def _inside(self, name: str, path: bytes) -> Path:
        """Map a volume path to a location inside an incomplete branch. Raises OSError.

        Path components are never '..' or empty, but a path can have any length. Users control symbolic link targets and
        the daemon may run as root, so nothing is ever written through a link.
        """
        top = self._path / (name + NEW)
        place = top / os.fsdecode(path.lstrip(b"/"))
        if len(os.fsencode(place)) <= _PATH_BYTES_MAX and path.count(b"/") <= _DEPTH_MAX and _is_direct(top, place):
            return place
        folder = path.rpartition(b"/")[0]
        short = f"(too long {blake3(folder).hexdigest(16)})"  # on a collision, a link could replace another file
        note, place = top / f"{short}.path", top / short / place.name
        if not (_is_direct(top, note) and _is_direct(top, place)):
            raise OSError(errno.ELOOP, f"{shown_name(path)} would be written through a symbolic link")
        note.write_bytes(folder)
        return place


def _is_direct(top: Path, place: Path) -> bool:
    return os.path.realpath(place) == os.path.realpath(top) + str(place).removeprefix(str(top))


def _files(top: Path) -> Iterator[tuple[Path, int]]:
    """Yield every non-directory below `top` with its size, tolerating concurrent deletion."""
    for folder, folders, names in os.walk(top):
        folders.sort()
        links = (one for one in folders if (Path(folder) / one).is_symlink())
        for file in (Path(folder) / one for one in sorted((*names, *links))):
            with suppress(FileNotFoundError):
                yield file, file.lstat().st_size


def _shown(path: Path) -> str:
    return shown_name(os.fsencode(path))


def save_failed(path: Path, error: OSError) -> StoreFailed:
    """Return the error for a branch that cannot be written."""
    return StoreFailed(
        f"{path}: {error.strerror}: unshipped changes cannot be saved there, so they will not be overwritten"
    )
