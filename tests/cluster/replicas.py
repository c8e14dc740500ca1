"""Compare every row of all nodes' state stores at one log index.

Once changes stop, the stores are flushed within seconds and stay unchanged. The daemons are then killed, so that none
writes anything during shutdown, and the files are compared row by row.
"""

import hashlib
import sqlite3
import time
from contextlib import closing
from pathlib import Path
from typing import Final

import attrs

from dwd.model.errors import DwError
from tests.cluster.machines import Cluster

_STABLE_POLLS: Final = 3
_POLL_S: Final = 1.0
_QUIET_S_MAX: Final = 90.0


@attrs.frozen
class Replica:
    """A summary of a state store's contents."""

    applied: int
    rows: int
    digest: str


def wait_for_quiet(cluster: Cluster) -> bool:
    """Return whether all nodes flush the same log index, and stay there, within the timeout."""
    deadline, last_index, stable_polls = time.monotonic() + _QUIET_S_MAX, -1, 0
    while time.monotonic() < deadline:
        time.sleep(_POLL_S)
        try:
            statistics = [machine.values() for machine in cluster.machines]
        except (DwError, OSError):
            continue
        indices = {int(values[name]) for values in statistics for name in ("log.last", "log.applied", "log.durable")}
        stable_polls = stable_polls + 1 if indices == {last_index} else 0
        last_index = max(indices)
        if stable_polls >= _STABLE_POLLS:
            return True
    return False


def read_replica(data: Path) -> Replica:
    """Summarize the state store of a node whose daemon was killed."""
    with closing(sqlite3.connect(store_of(data))) as store:
        ((applied,),) = store.execute("SELECT v FROM meta WHERE k = ?", (b"applied",)).fetchall()
        hashed, rows = hashlib.blake2b(digest_size=16), 0
        for key, value in store.execute("SELECT k, v FROM kv ORDER BY k"):
            hashed.update(b"%d %d " % (len(key), len(value)) + key + value)
            rows += 1
    return Replica(int.from_bytes(applied[:8], "big"), rows, hashed.hexdigest())


def store_of(data: Path) -> Path:
    """Return the path of a node's state store."""
    return data / "store" / "namespace.db"
