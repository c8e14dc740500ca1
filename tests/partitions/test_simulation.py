"""Moves under load and faults, in the simulator."""

import pytest

from dwd.partitions.core import export
from dwd.statemachine.namespace import partition_moves
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.partition_table import PartitionTable
from dwd.wire.group_messages import Rows
from tests.harness.sizes import size
from tests.partitions.simulation import run

_STEPS = (
    *("BeginExport", "BeginImport", "ExportRows", "ImportRows", "ExportChanges", "DrainPartition", "FreezePartition"),
    *("FinishExport", "ActivatePartition", "CancelExport", "CancelImport", "FindPartition", "ReleasePartition"),
)


def test_faults_during_moves_never_lose_duplicate_or_collect_live_data():
    counts = run(range(size(30, 2000, "DWFS_MOVE_SEEDS")))
    assert [step for step in _STEPS if not counts[f"fault at {step}"]] == []
    assert all(counts[event] > 10 for event in ("moved", "stayed", "redirected", "kill after", "usurp", "delayed"))


@pytest.mark.parametrize(
    ("owner", "name", "broken"),
    [
        (export, "take_changes", lambda state, partition, *_: state.exported[partition].keys.clear() or Rows(())),
        (partition_moves, "_cancel_import", lambda *_: Done()),
        (PartitionTable, "owns_segment", lambda *_: True),
    ],
    ids=["changes are not copied", "an activated move is canceled", "a group collects everything"],
)
def test_the_simulator_detects_a_broken_protocol(monkeypatch, owner, name, broken):
    monkeypatch.setattr(owner, name, broken)
    with pytest.raises(ExceptionGroup) as caught:
        run(range(20))
    assert caught.group_contains(AssertionError)
