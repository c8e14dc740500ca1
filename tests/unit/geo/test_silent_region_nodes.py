"""A link to a region leaves a silent node only for one that serves."""

import math
from unittest.mock import Mock

import pytest
import trio

from dwd.geo.io.region_links import _RegionControlConnection
from dwd.model.errors import Unreachable


@pytest.mark.parametrize(
    ("has_leader", "data_at", "serving", "left_at"),
    [
        pytest.param(True, math.inf, "b", 4, id="another node serves"),
        pytest.param(True, math.inf, "c", 5, id="the last node serves"),
        pytest.param(True, math.inf, None, None, id="no node serves"),
        pytest.param(True, 2, "b", None, id="data during the probe"),
        pytest.param(True, 3.5, "b", None, id="data during the search"),
        pytest.param(False, 1.5, "b", 2.5, id="the node has no leader"),
        pytest.param(False, 1.5, None, None, id="no node has a leader"),
    ],
)
async def test_a_link_switches_only_from_a_silent_node_to_a_serving_node(
    autojump_clock, has_leader, data_at, serving, left_at
):
    """The probe is sent after 1 s and is late after 3 s. Each alternative takes 1 s."""

    class Connection(_RegionControlConnection):
        is_busy = True

        @property
        def received_at(self):
            return data_at if trio.current_time() >= data_at else 0.0

        async def probe(self, late_s):
            await trio.sleep(late_s if has_leader else 0.5)
            return None if has_leader else Unreachable("no leader")

        async def _answers(self, address):
            await trio.sleep(1)
            return address == serving

        def _break(self):
            switches.append((trio.current_time(), self._next().address))

    switches = []
    await Connection(("a", "b", "c"), Mock())._leave_silent_node()
    assert switches == ([] if left_at is None else [(left_at, serving)])
