"""The document that turns the trash on. The root group passes it on to the others."""

from functools import lru_cache
from typing import Final

import msgspec

from dwd.model.units import DAY_S
from dwd.statemachine.schema import keys, records

NAME: Final = "volume"
KEY: Final = keys.document(keys.TRASH_SETTINGS, NAME)
DAYS_MAX: Final = 3650


class TrashSettings(msgspec.Struct, frozen=True):
    """How long removed files are kept."""

    seconds: int = 0


@lru_cache(maxsize=1)
def period_s(row: bytes) -> int:
    """Return the period in the document's row. apply() is total, so a malformed one means that the trash is off."""
    try:
        seconds = msgspec.json.decode(records.DOCUMENT.decode(row).value, type=TrashSettings).seconds
    except msgspec.DecodeError:
        return 0
    return max(0, min(seconds, DAYS_MAX * int(DAY_S)))
