"""The mark of a replica that differed from most: DATA/diverged. That it is there counts; its text is for people."""

import logging
import os
from pathlib import Path
from typing import Final

from dwd.adapters.data_folder import DIVERGED
from dwd.adapters.durable_files import read_beginning, sync_directory, sync_file
from dwd.model.errors import ReplicaDiverged, StoreFailed
from dwd.model.shown import shown_name

_TEXT_BYTES_MAX: Final = 512

_log = logging.getLogger("dwd")


def mark_diverged(data: Path, what: str) -> None:
    """Keep the node of a data folder from starting again. Blocks. The name comes first: a full disk takes no text."""
    path = data / DIVERGED
    try:
        path.touch(0o600)
        sync_directory(data)
        path.write_bytes(os.fsencode(f"{what}\n"))
        sync_file(path)
    except OSError as error:
        _log.error("%s cannot be written: %s; see to it that this node is not started again", path, error.strerror)


def check_not_diverged(data: Path) -> None:
    """Raises ReplicaDiverged: the folder has the mark; StoreFailed: that cannot be known."""
    path = data / DIVERGED
    try:
        what = shown_name(read_beginning(path, _TEXT_BYTES_MAX).strip())
    except FileNotFoundError:
        return
    except OSError as error:
        raise StoreFailed(f"{path}: {error.strerror}") from error
    raise ReplicaDiverged(
        f"this node made something else of the log than most others, and is not started on that state ({path}: {what});"
        " on another node, `dwd node remove` it with --force, then join it anew with an empty folder"
    )
