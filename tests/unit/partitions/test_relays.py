"""Mounts that are relayed to a replica of another group."""

from unittest.mock import AsyncMock, Mock

import trio

from dwd.model.errors import Unreachable
from dwd.partitions.groups import Groups
from dwd.system.net.relay import relay
from tests.unit.fixtures.lone_hooks import proceed


async def test_relays_leave_a_replica_that_hangs_once_another_serves(autojump_clock):
    async def inspect(group, node, request, reply):
        if node == 1 and trio.current_time() > 30:
            await trio.sleep_forever()
        if node != 1 and trio.current_time() < 60:
            raise Unreachable("too slow")
        return Mock(node=node)

    silent = Mock(run=trio.sleep_forever, receive_into=lambda _: trio.Event().wait())
    dial = AsyncMock(return_value=silent)
    groups = Groups(9, Mock(), Mock(), dial, upload_checkpoint=proceed)
    groups.request, groups.placements = inspect, lambda: {1: Mock(replicas=(1, 2, 3), leaving=())}
    with trio.fail_at(65):
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(relay, silent, *await groups.connect_mount(1))
        await groups.connect_mount(1)
    assert trio.current_time() > 60
    assert [call.args[1] for call in dial.call_args_list] == [1, 1, 1, 2]
