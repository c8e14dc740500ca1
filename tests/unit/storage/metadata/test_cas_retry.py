"""Compare-and-set retries: concurrent updates of a record do not overwrite each other."""

from typing import cast
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from dwd.cluster.cluster import Cluster
from dwd.cluster.membership import with_admin_state
from dwd.codec.node_settings import NodeSettings
from dwd.model.cluster import NodeAdminState
from dwd.model.cluster_version import BASELINE
from dwd.model.errors import NamespaceRefusal, Overloaded
from dwd.model.ids import BrickId, LogIndex
from dwd.model.tiers import NOTHING_CHOSEN
from dwd.model.topology import BrickAdminState
from dwd.statemachine.schema.commands import Operation, PutBrick
from dwd.statemachine.schema.outcomes import Done
from dwd.storage.metadata.cas_retry import change_record, put
from dwd.storage.metadata.metadata import Metadata
from tests.unit.cluster.doubles import SETTINGS, Clock, RefusingMetadata
from tests.unit.fixtures.cluster_group import IDENTITY, ONE, FakeListening, node
from tests.unit.statemachine.volume import Volume

FIRST = BrickId(1)


class ContendedMetadata(RefusingMetadata):
    """Metadata that logs a competing operation before each of the caller's operations."""

    def __init__(self, volume: Volume, *competing: Operation) -> None:
        super().__init__(volume)
        self.others = list(competing)

    async def perform(self, operation: Operation, then: object = None) -> Done:
        """Apply the next competing operation first."""
        if self.others:
            self._volume.do(self.others.pop(0))
        return await super().perform(operation, then)


def _register_brick(volume: Volume) -> None:
    volume.do(PutBrick(FIRST, b"u" * 16, ONE, 1.0, BrickAdminState.ACTIVE, "d", ""))


def _drain_operation(volume: Volume) -> PutBrick:
    known = volume.state.find_brick(FIRST)
    assert known is not None
    return replace(put(known), admin_state=BrickAdminState.DRAINING, seen=None)


async def test_a_conflicting_update_is_retried_on_the_current_record() -> None:
    """The weight is changed while the brick is being set to draining. Both changes take effect."""
    volume = Volume()
    _register_brick(volume)
    metadata = ContendedMetadata(volume, _drain_operation(volume))

    def weigh() -> PutBrick:
        known = volume.state.find_brick(FIRST)
        assert known is not None
        return put(replace(known, weight=3.0))

    await change_record(cast("Metadata", metadata), weigh)
    found = volume.state.find_brick(FIRST)
    assert found is not None
    assert (found.admin_state, found.weight) == (BrickAdminState.DRAINING, 3.0)


async def test_retries_are_bounded_and_apply_only_to_conflicts() -> None:
    volume = Volume()
    _register_brick(volume)
    stale = stale_update(volume)
    with pytest.raises(Overloaded, match="try again"):
        await change_record(cast("Metadata", RefusingMetadata(volume)), lambda: stale)
    with pytest.raises(NamespaceRefusal, match="EINVAL"):
        await change_record(cast("Metadata", RefusingMetadata(volume)), lambda: replace(stale, weight=-1.0))


def stale_update(volume: Volume) -> PutBrick:
    """Return an update that is based on a version from before the record existed."""
    known = volume.state.find_brick(FIRST)
    assert known is not None
    return put(replace(known, changed=LogIndex(0)))


async def test_a_node_announcement_preserves_a_concurrent_drain() -> None:
    """The drain was requested while the node was starting, and the node had not applied it yet."""
    volume = Volume()
    volume.do(node(1))
    known = volume.state.find_node(ONE)
    assert known is not None
    drain = with_admin_state(known, NodeAdminState.DRAINING)
    metadata = ContendedMetadata(volume, drain)
    cluster = Cluster(
        IDENTITY,
        cast("Metadata", metadata),
        Clock(volume),
        FakeListening("a:1"),
        choices=NOTHING_CHOSEN,
        prepared=lambda: BASELINE,
        buckets=Mock(present=None),
        wrapped_key=lambda: None,
    )
    moved: NodeSettings = replace(SETTINGS, address="elsewhere:1")
    await cluster.announce(moved)
    found = volume.state.find_node(ONE)
    assert found is not None
    assert (found.admin_state, found.address) == (NodeAdminState.DRAINING, "elsewhere:1")
    performed = len(metadata.performed)
    await cluster.announce(moved)
    assert len(metadata.performed) == performed
