"""Files with more extents than one command removes."""

import os

from dwd.statemachine.namespace import files, tombstones
from tests.system_simulation.deployment import start_region
from tests.system_simulation.mounts import Mount
from tests.system_simulation.nodes import Region, wait_until
from tests.system_simulation.scripted import simulated


@simulated
def test_a_truncation_is_complete_for_readers_at_once_and_the_next_leader_frees_its_space():
    files._CUT_ROWS = tombstones._REAPED_ROWS = 8
    region = start_region(Region("east"), 3)
    leader = region.leader()
    others = [node for node in region.nodes if node is not leader]
    writer, reader = (Mount(f"mount-{node}", region, node).mount() for node in others)

    def is_pending():
        return others[0].dwd("statistics", "pending")["values"]["pending.truncations"]

    with writer.open("/file", os.O_WRONLY | os.O_CREAT) as file:
        for offset in range(0, 4000, 10):
            file.write(b"old", offset)
        file.fsync()
    with writer.open("/file", os.O_WRONLY | os.O_TRUNC) as file:
        file.write(b"new", 3001)
        file.fsync()
    assert reader.read_file("/file") == bytes(3001) + b"new"
    leader.kill()
    assert is_pending()
    wait_until(lambda: not is_pending(), "the dead extents are removed")
    assert reader.read_file("/file") == bytes(3001) + b"new"
    assert writer.stat("/file").st_blocks == 1
    assert others[0].dwd("fsck", "--metadata-only")["extents"] == 1
