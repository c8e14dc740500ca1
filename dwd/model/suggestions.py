"""Suggestions for mistyped names."""

from collections.abc import Iterable
from difflib import get_close_matches
from typing import Final

_CHARACTERS_MAX: Final = 100
_SIMILARITY_MIN: Final = 0.65
_PREFIX_MIN: Final = 3


def closest(typed: str, names: Iterable[str]) -> str | None:
    """Return the name that `typed` most likely stands for, or None if none is similar."""
    known, word = {_folded(name): name for name in names}, _folded(typed[:_CHARACTERS_MAX])
    found = (
        [name for name in known if name == word]
        or [name for name in known if sorted(name) == sorted(word)]
        or [name for name in known if len(word) >= _PREFIX_MIN and name.startswith(word)]
        or get_close_matches(word, known, 1, _SIMILARITY_MIN)
    )
    return known[min(found, key=len)] if found else None


def suggestion(typed: str, names: Iterable[str]) -> str:
    """Return a question to append to an error message, or "" if no name is similar."""
    name = closest(typed, names)
    return "" if name is None else f"; did you mean `{name}`?"


def _folded(name: str) -> str:
    return name.lower().lstrip("-").replace("_", "-")
