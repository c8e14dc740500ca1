"""DATA/database: the database that keeps the volume's log, and the token with which this directory last owned it.

The URL can contain a password, so only the owner may read the file. All functions block.
"""

from pathlib import Path
from typing import Final

import msgspec

from dwd.codec.sealed_value import seal_value, unseal_value
from dwd.model.errors import CorruptIdentity, StoreFailed
from dwd.system.host.data_dir import DATABASE
from dwd.system.host.durable_files import read_small, replace_file, sync_directory

_MAGIC: Final = b"dwfs-dbs"
_VERSION: Final = 1


class DatabaseLink(msgspec.Struct, frozen=True, array_like=True):
    """The content of the file."""

    url: str
    token: bytes = b""  # empty if the local metadata is not known to continue the database's log
    bucket: str = ""  # of a standby that has no identity yet
    has_unsent: bool = False  # the owner stopped before the database had committed all of its log
    is_encrypted: bool = False  # known if `bucket` is set


_decoder = msgspec.msgpack.Decoder(DatabaseLink)


def read_link(data: Path) -> DatabaseLink | None:
    """Return the file's content, or None if it is absent. Raises CorruptIdentity, FormatTooNew."""
    try:
        return unseal_value(read_small(data / DATABASE), _MAGIC, _VERSION, _decoder)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, CorruptIdentity) as error:
        raise CorruptIdentity(f"{data / DATABASE} cannot be read ({error}); delete it and give --metadata") from error


def write_link(data: Path, link: DatabaseLink | None) -> None:
    """Durably replace or remove the file. Raises StoreFailed."""
    try:
        if link is None:
            (data / DATABASE).unlink(missing_ok=True)
            sync_directory(data)
        else:
            replace_file(data / DATABASE, seal_value(_MAGIC, _VERSION, link))
    except OSError as error:
        raise StoreFailed(f"{data / DATABASE}: {error.strerror}") from error
