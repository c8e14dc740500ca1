"""What `dwd heal set` was told on this node (dwd.codec.budget), in its data folder.

Node-local, as the disks and the network are that it spares. Losing the file costs no byte, so it never stops a start.
"""

import logging
from pathlib import Path

from dwd.adapters.data_folder import BUDGET
from dwd.adapters.durable_files import read_small, replace_file
from dwd.codec.budget import Budget, decode_budget, encode_budget
from dwd.model.errors import CorruptIdentity, FormatTooNew, StoreFailed

_log = logging.getLogger("dwd")


class BudgetFile:
    """One for each node. Its calls block."""

    def __init__(self, data: Path) -> None:
        self._path = data / BUDGET

    def read(self) -> Budget:
        """What it says; one that cannot be read bounds nothing, and the log says so."""
        try:
            return decode_budget(read_small(self._path))
        except FileNotFoundError:
            return Budget()
        except (OSError, CorruptIdentity, FormatTooNew) as error:
            _log.warning("%s cannot be used, so give `dwd heal set` again: %s", self._path, error)
            return Budget()

    def write(self, budget: Budget) -> None:
        """Keep it. Raises StoreFailed."""
        try:
            replace_file(self._path, encode_budget(budget))
        except OSError as error:
            raise StoreFailed(f"{self._path}: {error.strerror}; the budget stays as it was") from error
