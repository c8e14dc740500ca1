"""DATA/unshipped: what this region had changed and another never had, when that became the home of it.

unshipped/REALM-EPOCH-HOME/path...    plain files, at their paths; a folder in the making has `.new` behind it
unshipped/REALM-EPOCH-HOME.txt    at the old home: modes, owners and names of all that it had changed
unshipped/region-N-differed-DIGEST/path...    the same of files that a comparison has found to differ from the home's

Rules: a folder appears whole, by one rename, its files durable before. What an operator does with it is his affair:
this program deletes it only when he says so.
"""

import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from dwd.adapters.durable_files import make_directories, sync_directory, sync_file
from dwd.model.errors import StoreFailed
from dwd.model.shown import shown_name

FOLDER: Final = "unshipped"
_NEW: Final = ".new"
_NOTES: Final = ".txt"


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
        try:
            found = list(self._path.iterdir())
        except OSError:  # there are none, or an operator has just taken them away
            return ()
        return sorted(shown_name(os.fsencode(one)) for one in found if one.suffix not in {_NEW, _NOTES})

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
        """Names of a volume are never '..', nor empty."""
        return self._path / (name + _NEW) / os.fsdecode(path.lstrip(b"/"))


def _failed(path: Path, error: OSError) -> StoreFailed:
    return StoreFailed(f"{path}: {error.strerror}: what was never shipped cannot be kept there, so nothing replaces it")
