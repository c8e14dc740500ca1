"""Whether all nodes have the same state: every row of every state store, at one index of the log.

When nobody changes anything any more, the stores are written out within seconds and stay as they are; then the daemons
are killed, so that none has a last word, and the files are compared row by row.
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

_QUIET_LOOKS: Final = 3
_LOOK_S: Final = 1.0
_QUIET_S_MAX: Final = 90.0


@attrs.frozen
class Replica:
    """What a state store holds."""

    applied: int
    rows: int
    digest: str


def wait_for_quiet(cluster: Cluster) -> bool:
    """Wait until all have written out the same index, and it stays so."""
    deadline, seen, looks = time.monotonic() + _QUIET_S_MAX, -1, 0
    while time.monotonic() < deadline:
        time.sleep(_LOOK_S)
        try:
            found = [machine.values() for machine in cluster.machines]
        except (DwError, OSError):
            continue
        indices = {int(values[name]) for values in found for name in ("log.last", "log.applied", "log.durable")}
        looks = looks + 1 if indices == {seen} else 0
        seen = max(indices)
        if looks >= _QUIET_LOOKS:
            return True
    return False


def read_replica(data: Path) -> Replica:
    """The state store of a node whose daemon was killed."""
    with closing(sqlite3.connect(store_of(data))) as store:
        ((applied,),) = store.execute("SELECT v FROM meta WHERE k = ?", (b"applied",)).fetchall()
        hashed, rows = hashlib.blake2b(digest_size=16), 0
        for key, value in store.execute("SELECT k, v FROM kv ORDER BY k"):
            hashed.update(b"%d %d " % (len(key), len(value)) + key + value)
            rows += 1
    return Replica(int.from_bytes(applied[:8], "big"), rows, hashed.hexdigest())


def first_difference(one: Path, other: Path) -> str:
    """The first key that two state stores have in different ways."""
    with closing(sqlite3.connect(store_of(one))) as store:
        store.execute("ATTACH ? AS other", (str(store_of(other)),))
        found = store.execute(
            "SELECT hex(k) FROM (SELECT k, v FROM main.kv EXCEPT SELECT k, v FROM other.kv) UNION "
            "SELECT hex(k) FROM (SELECT k, v FROM other.kv EXCEPT SELECT k, v FROM main.kv) LIMIT 1"
        ).fetchall()
    return f"row {found[0][0]}" if found else "none"


def store_of(data: Path) -> Path:
    """The file of a node's state store."""
    return data / "store" / "namespace.db"
