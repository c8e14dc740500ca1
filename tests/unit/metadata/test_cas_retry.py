"""Records that two change at once: neither takes back what the other said."""

from typing import cast

import pytest
from msgspec.structs import replace

from dwd.cluster.cluster import Cluster
from dwd.cluster.membership import with_standing
from dwd.codec.node_settings import NodeSettings
from dwd.metadata.cas_retry import change_record, put
from dwd.metadata.metadata import Metadata
from dwd.model.cluster import NodeAdminState
from dwd.model.errors import NamespaceRefusal, Overloaded
from dwd.model.ids import BrickId, LogIndex
from dwd.model.topology import BrickAdminState
from dwd.statemachine.schema.commands import Operation, PutBrick
from dwd.statemachine.schema.outcomes import Done
from tests.unit.cluster.test_cluster import SETTINGS, Clock, RefusingMetadata
from tests.unit.fixtures.cluster_group import IDENTITY, ONE, FakeListening, node
from tests.unit.statemachine.volume import Volume

FIRST = BrickId(1)


class Contended(RefusingMetadata):
    """Something of somebody else is in the log before what is performed here."""

    def __init__(self, volume: Volume, *others: Operation) -> None:
        super().__init__(volume)
        self.others = list(others)

    async def perform(self, operation: Operation, then: object = None) -> Done:
        """Theirs first."""
        if self.others:
            self._volume.do(self.others.pop(0))
        return await super().perform(operation, then)


def _registered(volume: Volume) -> None:
    volume.do(PutBrick(FIRST, b"u" * 16, ONE, 1.0, BrickAdminState.ACTIVE, "d", ""))


def _drained(volume: Volume) -> PutBrick:
    known = volume.state.find_brick(FIRST)
    assert known is not None
    return replace(put(known), standing=BrickAdminState.DRAINING, seen=None)


async def test_who_is_late_looks_again() -> None:
    """A weight is changed while the brick is drained: it has both."""
    volume = Volume()
    _registered(volume)
    metadata = Contended(volume, _drained(volume))

    def weigh() -> PutBrick:
        known = volume.state.find_brick(FIRST)
        assert known is not None
        return put(replace(known, weight=3.0))

    await change_record(cast("Metadata", metadata), weigh)
    found = volume.state.find_brick(FIRST)
    assert found is not None
    assert (found.standing, found.weight) == (BrickAdminState.DRAINING, 3.0)


async def test_it_is_not_tried_for_ever() -> None:
    """Nor is anything but lateness tried again."""
    volume = Volume()
    _registered(volume)
    late = put_late(volume)
    with pytest.raises(Overloaded, match="try again"):
        await change_record(cast("Metadata", RefusingMetadata(volume)), lambda: late)
    with pytest.raises(NamespaceRefusal, match="EINVAL"):
        await change_record(cast("Metadata", RefusingMetadata(volume)), lambda: replace(late, weight=-1.0))


def put_late(volume: Volume) -> PutBrick:
    """Decided before there was a record."""
    known = volume.state.find_brick(FIRST)
    assert known is not None
    return put(replace(known, changed=LogIndex(0)))


async def test_a_node_that_announces_itself_goes_on_draining() -> None:
    """It was told to while it was starting, by somebody whose command it had not seen."""
    volume = Volume()
    volume.do(node(1))
    known = volume.state.find_node(ONE)
    assert known is not None
    drain = with_standing(known, NodeAdminState.DRAINING)
    metadata = Contended(volume, drain)
    cluster = Cluster(IDENTITY, cast("Metadata", metadata), Clock(volume), FakeListening("a:1"))
    moved: NodeSettings = replace(SETTINGS, address="elsewhere:1")
    await cluster.announce(moved)
    found = volume.state.find_node(ONE)
    assert found is not None
    assert (found.standing, found.address) == (NodeAdminState.DRAINING, "elsewhere:1")
    performed = len(metadata.performed)
    await cluster.announce(moved)
    assert len(metadata.performed) == performed
