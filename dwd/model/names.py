"""Validation of the names that operators give to snapshots and jobs."""

import re
from typing import Final

from dwd.model.errors import Refusal

NAME_CHARACTERS_MAX: Final = 100
_NAME: Final = re.compile(r"\w[\w.:+@ -]*")


def check_name(kind: str, name: str, characters_max: int = NAME_CHARACTERS_MAX) -> None:
    """Raise Refusal unless a name is safe in mount options, file names and metric labels."""
    if len(name) > characters_max or name != name.rstrip() or not _NAME.fullmatch(name):
        raise Refusal(
            f"{name[:NAME_CHARACTERS_MAX]!r} is not a valid {kind} name: use up to {characters_max} letters, digits, "
            "spaces and _.:+@-, beginning with a letter or digit"
        )
