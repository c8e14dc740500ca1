"""A node as it is opened from its data folder."""

from pathlib import Path

import pytest

from dwd.config import ServeOptions
from dwd.model.errors import Refusal
from dwd.model.ids import LogIndex
from dwd.namespace.outcomes import Done
from dwd.node import open_node
from dwd.services.consensus.replicas import NOBODY


async def test_a_replica_that_differed_does_not_start_again(tmp_path: Path) -> None:
    """Else systemd, or its own mount, has it serve and vote on the same state; only the operator lets it."""
    options, end = ServeOptions(tmp_path / "data", bricks=1), LogIndex(NOBODY.hash_entries)
    async with open_node(options) as node:
        for index in range(1, end + 1):
            node.consensus.hashes.applied(LogIndex(index), b"command", Done())
        node.consensus.hashes.judged(end, b"what most others made of it", ())
    with pytest.raises(Refusal, match=r"entries 1 to 4096 of the log came to .* join it anew") as refused:
        async with open_node(options):
            pass
    assert refused.value.code == "replica-diverged"
    (options.data / "diverged").unlink()
    async with open_node(options):
        pass
