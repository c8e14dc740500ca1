"""The options that choose the encryption and compression of a volume."""

from typing import Final

from dwd.model.errors import BadConfig

ZSTD: Final = "zstd"
COMPRESSIONS: Final = ("none", ZSTD)

KEY_FILE_HELP: Final = "file with the root key (32 random bytes); it encrypts a new volume, and is remembered"
KEY_COMMAND_HELP: Final = "shell command that prints the root key, instead of --key-file"
COMPRESSION_HELP: Final = "for a new volume: compression of file data, none or zstd"


def parse_compression(text: str | None) -> bool | None:
    """Return whether an option's value selects compression, or None if it was not given. Raises BadConfig."""
    if text is None:
        return None
    if text.lower() not in COMPRESSIONS:
        raise BadConfig(f"unknown compression {text!r}; choose {' or '.join(COMPRESSIONS)}")
    return text.lower() == ZSTD
