"""The inventory of the shards on a brick."""

from pathlib import Path

from dwd.model.ids import BrickId
from dwd.storage.bricks.inventory import shards_on
from tests.unit.fixtures.storage_node import StorageNode


async def test_a_shard_listing_is_batched(tmp_path: Path) -> None:
    """Every shard is listed exactly once."""
    storage = StorageNode(tmp_path)
    brick = storage.bricks.find(BrickId(1))
    assert brick is not None
    for number in range(1100):
        (storage.path(1) / "shards" / f"{number % 256:02x}" / f"{number:016x}.3").touch()
    batches = [batch async for batch in shards_on(brick)]
    assert [len(batch) for batch in batches] == [512, 512, 76]
    assert {segment for batch in batches for segment, _ in batch} == set(range(1100))
