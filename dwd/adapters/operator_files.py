"""What an operator told this node, in its data folder: the budget of `dwd heal set`, and what is muted.

Node-local: the budget spares this node's disks and network; a finding is what this node sees, and the one that nobody
leads must be mutable while nobody leads. Losing such a file costs no byte, so it never stops a start.
"""

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Generic, TypeVar

import attrs

from dwd.adapters.data_folder import BUDGET, MUTES
from dwd.adapters.durable_files import read_small, replace_file
from dwd.codec.budget import Budget, decode_budget, encode_budget
from dwd.codec.mutes import Mutes, decode_mutes, encode_mutes
from dwd.model.errors import CorruptIdentity, FormatTooNew, StoreFailed

_log = logging.getLogger("dwd")
_T = TypeVar("_T")


@attrs.frozen
class OperatorFile(Generic[_T]):
    """One value. Its calls block."""

    _path: Path
    _encode: Callable[[_T], bytes]
    _decode: Callable[[bytes], _T]
    _untold: _T
    _consequence: str  # of a file that cannot be read

    def read(self) -> _T:
        """What it says; one that cannot be read says nothing, and the log says so."""
        try:
            return self._decode(read_small(self._path))
        except FileNotFoundError:
            return self._untold
        except (OSError, CorruptIdentity, FormatTooNew) as error:
            _log.warning("%s cannot be used, so %s: %s", self._path, self._consequence, error)
            return self._untold

    def write(self, value: _T) -> None:
        """Keep it. Raises StoreFailed."""
        try:
            replace_file(self._path, self._encode(value))
        except OSError as error:
            raise StoreFailed(f"{self._path}: {error.strerror}; what was set before stays") from error


def budget_file(data: Path) -> OperatorFile[Budget]:
    """Of a data folder."""
    return OperatorFile(data / BUDGET, encode_budget, decode_budget, Budget(), "give `dwd heal set` again")


def mute_file(data: Path) -> OperatorFile[Mutes]:
    """Of a data folder."""
    return OperatorFile(data / MUTES, encode_mutes, decode_mutes, Mutes(), "nothing is muted")
