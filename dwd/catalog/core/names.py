"""File names as the text of the projection."""

import re
from typing import Final

from dwd.model.escaping import shown_name

_NEEDS_ESCAPING: Final = re.compile(rb"[^ -\[\]-~]").search


def escaped(name: bytes) -> str:
    """Return shown_name(name), quickly for printable ASCII."""
    return shown_name(name) if _NEEDS_ESCAPING(name) else str(name, "ascii")


def extension_of(name: str) -> str:
    """Return what follows the last dot in lower case, unless that dot begins the name."""
    stem, _, extension = name.rpartition(".")
    return extension.lower() if stem else ""
