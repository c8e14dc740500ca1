"""Small synced files do not keep an inode each on the bricks."""

import random

from dwd.model.units import KIB
from dwd.storage.maintenance import small_segments
from tests.system_simulation.deployment import start_region
from tests.system_simulation.mounts import Mount
from tests.system_simulation.nodes import Region, wait_until
from tests.system_simulation.scripted import simulated


@simulated
def test_the_small_segments_from_before_a_restart_are_found_and_merged():
    small_segments.SEGMENTS_MIN = 16
    region = start_region(Region("east"), 1)
    (node,) = region.nodes
    mount = Mount("mount", region, node).mount()
    files = {f"/{index}": random.Random(index).randbytes(100 * KIB) for index in range(20)}
    for path, data in files.items():
        mount.write_file(path, data)
    mount.unmount()

    def shards():
        return [len(list(brick.glob("shards/*/*"))) for brick in node.bricks]

    node.stop()
    assert shards() == [len(files)] * 6
    node.start()
    wait_until(lambda: shards() == [1] * 6, "one segment is left", 1500)
    mount.mount()
    assert {path: mount.read_file(path) for path in files} == files
