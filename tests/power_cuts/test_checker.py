"""The proof of power cuts can fail: take one sync away, and some cut loses what was promised."""

import shutil

import pytest

from tests.harness.sizes import sampled, size
from tests.power_cuts.acts import ACTS
from tests.power_cuts.running import left_out_outcome, performed_outcome

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler: apt-get install gcc"),
]
_RESTARTS = 40


@pytest.mark.parametrize("unsynced", sampled([r"/wal/\d+\.wal$", r"/shards/../\w+\.\d+$", r"/shards/..$"], every=4))
def test_a_sync_that_is_left_out_while_it_serves_is_seen(unsynced: str) -> None:
    """Of the log, of a shard, of a shard's name."""
    assert left_out_outcome(unsynced, from_the_start=False, restarts_max=None).losses


@pytest.mark.parametrize("unsynced", sampled([r"/wal$", r"/data$", r"namespace\.db", r"/identity\.new$"], every=4))
def test_a_sync_that_is_left_out_while_a_volume_is_made_is_seen(unsynced: str) -> None:
    """After the renames of the log's first file and of the identity; of the state store; of the identity's content."""
    assert left_out_outcome(unsynced, from_the_start=True, restarts_max=_RESTARTS).losses


@pytest.mark.parametrize("name", ACTS)
def test_what_adapters_do_for_a_cluster_survives_cuts(name: str) -> None:
    """A damaged log is salvaged, restored or recovered, snapshots taken and received, a cluster founded and joined."""
    outcome = performed_outcome(name, 0, size(14, _RESTARTS), every=size(37, 1) if name == "snapshot" else 1)
    assert not outcome.losses, outcome.losses[:10]
    assert outcome.restarts > 10
