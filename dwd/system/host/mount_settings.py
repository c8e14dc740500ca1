"""The files in which a mount process publishes its existence and its settings. dwfs.mounts writes them."""

import fcntl
import hashlib
import json
import os
from pathlib import Path

import attrs


@attrs.frozen
class MountSettings:
    """What a mount was started with."""

    data: str  # the data directory or the servers, escaped by dwd.model.escaping
    options: tuple[str, ...]

    def value(self, name: str) -> str:
        """Return the value of an option NAME=VALUE, or an empty string."""
        given = (option.partition("=") for option in reversed(self.options))
        return next((value for key, _, value in given if key == name), "")


def read_settings(path: Path) -> MountSettings | None:
    """Return the settings of this user's live mount process at a path, or None if there is no such record."""
    try:
        with settings_path(path).open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                fields = json.load(file)
                return MountSettings(fields["data"], tuple(fields["options"]))
    except FileNotFoundError:
        pass
    return None


def settings_path(path: Path) -> Path:
    """Return the file with the settings of a mount point."""
    return lock_path(path).with_suffix(".json")


def lock_path(path: Path) -> Path:
    """Return the lock file of a mount point."""
    directory = Path("/run/dwfs") if os.getuid() == 0 else _user_directory()
    return directory / (hashlib.sha256(os.fsencode(path)).hexdigest()[:32] + ".lock")


def _user_directory() -> Path:
    runtime = os.environ.get("XDG_RUNTIME_DIR")
    return Path(runtime) / "dwfs" if runtime else Path.home() / ".cache/dwfs"
