"""A mount sends a forwarded change again on a new connection, and the primary region has been replaced."""

import time

import pytest

from dwd.statemachine.schema.commands import FileData
from dwd.wire.messages import Store
from tests.integration.mount_client import MountClient, Refused, make_file
from tests.system_simulation.nodes import wait_until
from tests.system_simulation.scripted import simulated
from tests.unit.geo.daemons import start_regions


@pytest.mark.long
@simulated
def test_a_new_primary_does_not_repeat_a_change_that_the_former_one_applied():
    primary, secondary = start_regions("east", "west")
    primary.dwd("geo writes", "/", "forward")
    with MountClient(primary.nodes[0].data) as client:
        number = client.make(b"log").number
    with MountClient(secondary.nodes[0].data) as client:

        def append():
            file = FileData(number, inline=((0, b"x"),), mtime=time.time_ns())
            return Store(client.number(), 0, (file,), durable=True, append=True)

        wait_until(lambda: client.lookup(b"log"), "the setting is replicated", 30)
        requests = [append(), client.mutation(make_file(b"file"))]
        for _ in range(2):  # the same primary recognizes them
            for request in requests:
                client.call(request)
            client.reconnect()
        secondary.dwd("region promote")
        client.call(later := append())
        client.reconnect()
        for request in requests:
            with pytest.raises(Refused, match="may have been applied"):
                client.call(request)
        client.call(later)
        assert client.lookup(b"log").size == 2
