"""A full resync of one large file over a slow link."""

import os
import random

import pytest
import trio

from dwd.geo.core import resync_target, view_lifetime
from dwd.geo.replication.feed_server import FeedServer
from dwd.geo.resync.server import ResyncServer
from dwd.model.units import KIB
from tests.system_simulation.deployment import start_region
from tests.system_simulation.mounts import Mount
from tests.system_simulation.nodes import Region, wait_until
from tests.system_simulation.scripted import simulated

PIECES, PIECE_BYTES = 80, 16 * KIB
IN_FLIGHT = 9


@pytest.mark.parametrize("interruption", ["target", "source", "new view"])
@simulated
def test_a_resync_continues_within_a_file(interruption):
    resync_target.SEGMENT_BYTES_MAX, view_lifetime.VIEW_S = PIECE_BYTES, 5 if interruption == "new view" else 600
    served, views, serve, begin = [], [], FeedServer.files, ResyncServer.begin

    async def serve_slowly(*arguments):
        await trio.sleep(4)
        served.append(await serve(*arguments))
        return served[-1]

    FeedServer.files = serve_slowly
    ResyncServer.begin = lambda self, region, request: views.append(region) or begin(self, region, request)
    east, west = (start_region(Region(name), 1) for name in ("east", "west"))
    data, writer = random.Random(0).randbytes(PIECES * PIECE_BYTES), Mount("writer", east, east.nodes[0]).mount()
    writer.write_file("/large", data)
    west.dwd(
        "region add", "--token", east.dwd("region token create", *east.listen_options)["token"], *west.listen_options
    )
    wait_until(lambda: len(served) > PIECES // 3, "a part has been copied")
    with writer.open("/large", os.O_WRONLY) as file:
        file.write(b"new")
        file.fsync()
    assert len(served) < PIECES
    if region := {"target": west, "source": east}.get(interruption):
        region.nodes[0].kill()
        region.nodes[0].start()
    wait_until(lambda: len(served) >= PIECES and east.is_replicating(2) and west.is_replicating(2), "it is complete")
    assert Mount("reader", west, west.nodes[0]).mount().read_file("/large") == b"new" + data[3:]
    assert len(served) <= PIECES + 2 * IN_FLIGHT
    assert views.count(2) > 1
