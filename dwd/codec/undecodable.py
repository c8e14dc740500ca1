"""The exceptions that msgspec raises for malformed input. Not all of them derive from MsgspecError."""

from typing import Final

import msgspec

UNDECODABLE: Final = (
    msgspec.MsgspecError,
    RecursionError,  # nested too deep
    UnicodeDecodeError,  # text that is not UTF-8, in an array
)
