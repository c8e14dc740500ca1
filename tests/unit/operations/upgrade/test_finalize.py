"""Finalizing when nodes fail or join partway, and the version's effect on the state machine."""

import errno
from collections.abc import Callable
from typing import cast
from unittest.mock import Mock

import attrs
import pytest
import trio
from msgspec.structs import replace
from trio.testing import wait_all_tasks_blocked

from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.cluster_version import BASELINE, NEWEST
from dwd.model.errors import ProtocolMismatch, Unreachable, UpgradeBlocked
from dwd.model.ids import NodeId
from dwd.operations.upgrade.finalize import Upgrade
from dwd.statemachine.cluster.version import WITH_DEFERRED_COPIES, all_apply_as, all_nodes_are
from dwd.statemachine.schema.commands import RaiseVersion
from dwd.statemachine.schema.outcomes import Refused
from dwd.storage.metadata.metadata import Metadata
from tests.harness.time_limits import HANG_S
from tests.unit.cluster.doubles import RefusingMetadata
from tests.unit.fixtures.cluster_group import IDENTITY, ONE, THREE, TWO, node
from tests.unit.statemachine.volume import Volume


@attrs.define
class Nodes:
    """The identity of node 1, and its peers."""

    identity: VolumeIdentity = IDENTITY
    on_prepare: Callable[[int], object] = lambda _: None

    def raise_version(self, version: int) -> None:
        """Record the version."""
        self.identity = replace(self.identity, version=max(version, self.identity.version))

    def supported_by(self, _: NodeId) -> int:
        """Every peer is upgraded."""
        return NEWEST

    async def prepare_version(self, _: NodeId, version: int) -> None:
        """Run the test's hook."""
        self.on_prepare(version)


def _two_nodes() -> tuple[Volume, Nodes, Upgrade]:
    volume, nodes = Volume(), Nodes()
    volume.do(node(ONE))
    volume.do(node(TWO))
    return volume, nodes, Upgrade(cast("Metadata", RefusingMetadata(volume)), nodes, nodes, Mock(all=list))


@pytest.mark.parametrize(("failing", "message"), [(BASELINE, "cannot raise"), (NEWEST, "incomplete")])
async def test_a_node_that_does_not_confirm_blocks_finalizing(failing: int, message: str) -> None:
    """If it hangs from the start, all nodes can still roll back. A retry completes the upgrade."""
    volume, nodes, upgrade = _two_nodes()

    def fail(version: int) -> None:
        if version == failing:
            raise Unreachable("timed out")

    nodes.on_prepare = fail
    with pytest.raises(UpgradeBlocked, match=f"{message}.*node 2 .* did not confirm: timed out"):
        await upgrade.finalize(dry_run=False)
    assert (volume.state.version, nodes.identity.version) == (BASELINE, failing)
    nodes.on_prepare = lambda _: None
    assert (await upgrade.finalize(dry_run=False)).changed


async def test_a_join_during_finalizing_blocks_it() -> None:
    """The new node was not checked."""
    volume, nodes, upgrade = _two_nodes()
    nodes.on_prepare = lambda version: version == NEWEST and volume.do(node(THREE))
    with pytest.raises(UpgradeBlocked, match="a node joined"):
        await upgrade.finalize(dry_run=False)
    assert volume.outcome(RaiseVersion(NEWEST, (ONE, TWO))) == Refused(errno.EBUSY)
    assert volume.state.version == BASELINE
    assert "finalizing has begun" in upgrade.status().note


async def test_a_node_does_not_prepare_for_an_unknown_version() -> None:
    """It could not open its own directory afterward."""
    _, nodes, upgrade = _two_nodes()
    with pytest.raises(ProtocolMismatch):
        await upgrade.prepare(NEWEST + 1)
    assert nodes.identity.version == BASELINE


async def test_the_identity_follows_a_replaced_state() -> None:
    """A restored node can learn the version from a snapshot."""
    volume, nodes, upgrade = _two_nodes()
    with trio.fail_after(HANG_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(upgrade.run)
            await wait_all_tasks_blocked()
            volume.do(RaiseVersion(NEWEST))
            upgrade.replaced()
            while nodes.identity.version < NEWEST:  # noqa: ASYNC110 - set by a thread
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()


def test_label_gates_stay_open_above_the_baseline() -> None:
    """Nodes that have never started have no label, which closes the gates only at the baseline."""
    volume, _, _ = _two_nodes()
    assert not all_nodes_are(volume.state, WITH_DEFERRED_COPIES)
    volume.do(RaiseVersion(NEWEST))
    assert all_nodes_are(volume.state, WITH_DEFERRED_COPIES)
    assert all_apply_as(volume.state, WITH_DEFERRED_COPIES)
