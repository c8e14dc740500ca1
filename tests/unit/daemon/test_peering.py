"""A node's health symptoms about its peers."""

from pathlib import Path
from types import SimpleNamespace
from typing import cast

import trio

from dwd.codec.volume_identity import VolumeIdentity
from dwd.daemon.peer_services import LocalServices
from dwd.daemon.peering import Peering
from dwd.model.ids import NodeId
from dwd.model.protection import Protection
from dwd.ports import WallClock
from tests.unit.fixtures.storage_node import VOLUME


async def test_a_missing_leader_is_reported_only_after_a_delay(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """A node that is starting or in an election reports nothing."""
    status = SimpleNamespace(leaderless_s=float("inf"))
    quiet = SimpleNamespace(problems=())
    consensus = SimpleNamespace(
        alone=False, leader=0, recovering=0, is_outdated=False, status=status, hashes=quiet, snapshots=quiet
    )
    identity = VolumeIdentity(VOLUME, NodeId(2), 1, Protection(4, 2), (), made=True)
    peering = Peering(tmp_path, identity, cast("WallClock", None))
    peering.bind(cast("LocalServices", SimpleNamespace(consensus=consensus)))
    assert list(peering.symptoms()) == []
    await trio.sleep(10)
    assert [symptom.code.name for symptom in peering.symptoms()] == ["DWFS_NO_LEADER"]
    status.leaderless_s = 0.7
    assert list(peering.symptoms()) == []
