"""The commands and rows of cluster version 3 keep their encoding, and version 2 applies as in its release."""

import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from dwd.model.inode import Inode
from dwd.statemachine.schema import records
from dwd.statemachine.schema.commands import Command, decode_command, encode_command
from dwd.statemachine.schema.outcomes import Done, pack_outcome, unpack_outcome
from tests.unit.statemachine.random_logs import history
from tests.unit.statemachine.schema.version_2_examples import SESSION, pinned
from tests.unit.statemachine.schema.version_3_examples import OPERATIONS

VERSION_2_COMMIT = "a016cf0"
ROWS = {
    "inode": (records.INODE, Inode(9, 5, 0o100644, 1, 2, 3, 4, 5, 6, content=8)),
    "inode-in-quota": (records.INODE, Inode(9, 5, 0o100644, 1, 2, 3, 4, 5, 6, project=7)),
    "quota": (records.QUOTA, records.QuotaRecord(9, 7, 5, 1000, 100, 10, 1, 2, 3)),
    "scan": (records.QUOTA_SCAN, records.QuotaScanRecord(9, 5, b"D")),
}
REPLAY = """
import sys, msgspec
from dwd.statemachine.apply import apply
from dwd.statemachine.schema.commands import decode_command
from dwd.statemachine.schema.outcomes import pack_outcome
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore
results = []
for log in msgspec.msgpack.decode(sys.stdin.buffer.read()):
    state = State(MemoryStore())
    outcomes = [pack_outcome(apply(state, index, decode_command(raw))) for index, raw in enumerate(log, 1)]
    results.append([outcomes, dict(state.store.range(b"", b"\\xff"))])
sys.stdout.buffer.write(msgspec.msgpack.encode(results))
"""


def test_commands_have_not_changed():
    golden = pinned("commands_v3.txt")
    for operation in OPERATIONS:
        command, raw = Command(1, operation, SESSION, 2, 1), golden[type(operation).__name__]
        assert (encode_command(command), decode_command(raw)) == (raw, command)


def test_rows_have_not_changed():
    golden = pinned("records_v3.txt")
    for label, (table, row) in ROWS.items():
        assert (table.encode(row), table.decode(golden[label])) == (golden[label], row)


def test_outcomes_keep_the_new_fields():
    done = Done((ROWS["inode"][1], ROWS["inode-in-quota"][1]), (3,), 4)
    assert unpack_outcome(pack_outcome(done)) == done


def test_outcomes_and_rows_below_version_3_equal_those_of_the_release(tmp_path):
    root = Path(__file__).parents[4]
    archive = subprocess.run(["git", "-C", root, "archive", VERSION_2_COMMIT, "dwd"], check=False, capture_output=True)
    if archive.returncode:
        pytest.skip(f"the released commit {VERSION_2_COMMIT} is not in this clone")
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive.stdout, check=True)
    logs = [[encode_command(command) for command in history(seed, newest=2)[0].log] for seed in range(3)]
    environment = {"PYTHONDONTWRITEBYTECODE": "1"}
    released, current = (
        subprocess.run(
            [sys.executable, "-c", REPLAY], cwd=source, env=environment, input=msgspec.msgpack.encode(logs),
            check=True, capture_output=True,
        ).stdout
        for source in (tmp_path, root)
    )  # fmt: skip
    assert msgspec.msgpack.decode(current) == msgspec.msgpack.decode(released)
