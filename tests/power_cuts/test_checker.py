"""The power cut checker can fail: when a sync is omitted, some cut loses durable data."""

import shutil

import pytest

from tests.harness.sizes import sampled, size
from tests.power_cuts.procedures import PROCEDURES
from tests.power_cuts.runner import procedure_outcome, skipped_sync_outcome

pytestmark = [
    pytest.mark.long,
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler: apt-get install gcc"),
]
_RESTARTS = 40


@pytest.mark.parametrize("unsynced", sampled([r"/wal/\d+\.wal$", r"/shards/../\w+\.\d+$", r"/shards/..$"], every=4))
def test_a_sync_omitted_while_serving_is_detected(unsynced: str) -> None:
    """The syncs are those of the log, of a shard, and of a shard's directory."""
    assert skipped_sync_outcome(unsynced, from_the_start=False, restarts_max=None).losses


@pytest.mark.parametrize("unsynced", sampled([r"/wal$", r"/data$", r"namespace\.db", r"/identity\.new$"], every=4))
def test_a_sync_omitted_during_volume_creation_is_detected(unsynced: str) -> None:
    """The syncs follow the renames of the first log file and the identity, or flush the store or the identity."""
    assert skipped_sync_outcome(unsynced, from_the_start=True, restarts_max=_RESTARTS).losses


@pytest.mark.parametrize("name", PROCEDURES)
def test_cluster_procedures_survive_power_cuts(name: str) -> None:
    """They cover log salvage, restore and recovery, snapshots, cluster creation, joining and CA rotation."""
    outcome = procedure_outcome(name, 0, size(14, _RESTARTS), every=size(37, 1) if name == "snapshot" else 1)
    assert not outcome.losses, outcome.losses[:10]
    assert outcome.restarts > 10
