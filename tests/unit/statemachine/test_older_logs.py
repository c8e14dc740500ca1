"""Beside an older node a command leaves the rows that it left there: else replicas of one region would differ.

The logs are of regions in drawn histories, with promotions and copies of active-active realms, as the code of
`daemon 8` and `daemon 9` applied them. Each line: the digest of all rows behind each command, then the commands.
"""

from pathlib import Path
from typing import Final

import pytest
from blake3 import blake3

from dwd.model.ids import LogIndex
from dwd.statemachine.apply import apply
from dwd.statemachine.cluster import version
from dwd.statemachine.schema.commands import decode_command
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore

_GOLDEN: Final = Path(__file__).parents[2] / "golden"
_LOGS: Final = [
    (f"daemon {number}", line)
    for number in (8, 9)
    for line in (_GOLDEN / f"logs_of_daemon_{number}.txt").read_text(encoding="ascii").splitlines()
]


@pytest.mark.parametrize(("label", "line"), _LOGS, ids=range(len(_LOGS)))
def test_rows_are_as_an_older_node_has_them(label: str, line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """All that is newer is behind a gate."""
    monkeypatch.setattr(version, "all_nodes_are", lambda _, knowing: label in knowing)
    expected, *commands = line.split()
    state, digest = State(MemoryStore()), blake3()
    for index, raw in enumerate(commands, 1):
        apply(state, LogIndex(index), decode_command(bytes.fromhex(raw)))
        digest.update(b"".join(key + value for key, value in state.store.range(b"", b"\xff")))
    assert digest.hexdigest(16) == expected
