"""The paths that people type and the files that they write."""

import os
from pathlib import Path
from typing import Final

from dwd.codec.user_text import decode_text
from dwd.model.errors import BadConfig
from dwd.system.host.durable_files import read_beginning

DATA_VARIABLE: Final = "DWFS_DATA"


def expand_tilde(text: str, base: Path = Path()) -> str:
    """Expand a leading `~` or `~user`, which a shell leaves alone in `--data=~/d1` and in files.

    The text stays literal if there is no such user, or if only the literal path exists below `base`.
    """
    if not text.startswith("~") or "\0" in text:
        return text
    expanded = os.path.expanduser(text)  # Path.expanduser raises for an unknown user
    return text if os.path.lexists(base / text) and not os.path.lexists(expanded) else expanded


def user_path(text: str) -> Path:
    """Return a typed path, with `~` expanded."""
    return Path(expand_tilde(text))


def read_user_text(path: Path, bytes_max: int) -> str:
    """Read a text file in any encoding that dwd.codec.user_text accepts.

    Raises:
        BadConfig: the file is too large or is not text; the message names it.
        OSError: it cannot be read.
    """
    raw = read_beginning(path, bytes_max + 1)
    if len(raw) > bytes_max:
        raise BadConfig(f"{path}: larger than {bytes_max} bytes")
    try:
        return decode_text(raw)
    except BadConfig as error:
        raise BadConfig(f"{path}: {error}") from error


def default_data() -> Path:
    """Return the default data directory."""
    named = os.environ.get(DATA_VARIABLE)
    return user_path(named) if named else Path.home() / ".local/share/dwfs"
