"""Garbage collection while the state store or other members still need a segment."""

from types import SimpleNamespace

import msgspec
import pytest

from dwd.daemon.recovery.hold import RecoveryHold
from dwd.model.errors import NotLeader, Unreachable
from dwd.raft.configuration import Configuration
from dwd.statemachine.schema.commands import SetAttributes
from dwd.storage.files.space import AvailableSpace
from tests.unit.fixtures.storage_node import NoSpaceKeeper, StorageNode, until


async def _with_dead_segment(tmp_path, voters=(1,), peering=None):
    """Return a storage node whose state store was last flushed before a segment died, and its consensus."""
    storage = StorageNode(tmp_path)
    await storage.fill(1)

    async def try_flush():
        consensus.durable_index = storage.state.index

    consensus = SimpleNamespace(
        node_id=1, members=Configuration(voters), durable_index=storage.state.index, try_flush=try_flush
    )
    storage.garbage.holds.recovery = RecoveryHold(peering, consensus, None)
    storage.do(SetAttributes(next(iter(storage.model)), size=0))
    return storage, consensus


async def test_a_dead_segment_is_kept_until_its_deletion_is_flushed(tmp_path):
    storage, consensus = await _with_dead_segment(tmp_path)
    assert await storage.garbage.collect() == 1
    await consensus.try_flush()
    assert (await storage.garbage.collect(), storage.garbage.segments_removed) == (0, 1)


async def test_the_state_store_is_flushed_before_a_segment_is_reclaimed(tmp_path, monkeypatch):
    storage, consensus = await _with_dead_segment(tmp_path)
    death = storage.state.index
    monkeypatch.setattr(NoSpaceKeeper, "space", lambda _: AvailableSpace(0, 0))
    await storage.garbage.collect()
    assert (storage.garbage.segments_removed, consensus.durable_index) == (1, death)


@pytest.mark.parametrize(
    ("reply", "kept"),
    [({"oldest": 1 << 40}, 0), ({"oldest": 1}, 1), (Unreachable("timeout"), 1), (NotLeader("earlier release"), 0)],
)
async def test_an_online_member_holds_a_segment_until_it_reports_it_unused(tmp_path, nursery, reply, kept):
    polled = []

    async def run_on_node(node, *_):
        polled.append(node)
        if isinstance(reply, Exception):
            raise reply
        return msgspec.msgpack.encode(reply)

    peering = SimpleNamespace(is_connected=lambda node: node == 2, others=SimpleNamespace(run_on_node=run_on_node))
    storage, consensus = await _with_dead_segment(tmp_path, (1, 2, 3), peering)
    await consensus.try_flush()
    assert await storage.garbage.collect() == 1
    nursery.start_soon(storage.garbage.holds.recovery.run)
    await until(lambda: bool(polled))
    assert (await storage.garbage.collect(), set(polled)) == (kept, {2})
