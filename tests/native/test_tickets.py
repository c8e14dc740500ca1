"""A ticket yields its own bytes to its holder for a limited time, and nothing else."""

import errno
import math
import socket
from contextlib import closing

import pytest

from dwd.codec.encryption import SecretKey
from dwd.codec.places import Source, SourceKind, encode_place
from dwd.codec.segment_frames import FrameCodec
from dwd.servers.peer import reads
from dwd.storage.files import read_maps, ticket_keys
from dwd.system.native._native import Connection
from tests.harness.data_connections import node_context
from tests.harness.tickets import REFUSED, assert_exact, present, ticket_of
from tests.native.mapped_volume import NODE_CLIENT, MappedVolume, ServingNode, mixed_data, new_reader, read

DATA = mixed_data(400_000)


@pytest.fixture
async def volume(tmp_path):
    with closing(MappedVolume(tmp_path, codec=FrameCodec(SecretKey(b"k" * 32), compresses=True))) as made:
        made.segment = await made.storage.store(made.number, DATA)
        yield made


def error_of(reader, places):
    with pytest.raises(OSError) as raised:  # noqa: PT011
        read(reader, places, 0, 1)
    return raised.value.errno


async def test_a_ticket_yields_exactly_its_range_and_only_to_its_holder(volume):
    key = volume.storage.segments.codec.segment_key(volume.segment.transform)
    covered = 1001
    for offset, place in await volume.places(1001, 300_000):
        length, host, port, ticket = ticket_of(place)
        assert (offset, key in place) == (covered, False)
        covered += length
        with closing(Connection.dial(volume.context, host, port, math.inf)) as connection:
            assert_exact(connection, ticket, DATA[offset:covered])
        other_port = next(node.port for node in volume.nodes.values() if node.port != port)
        for context, at in ((node_context(is_server=False), port), (NODE_CLIENT, port), (volume.context, other_port)):
            with closing(Connection.dial(context, host, at, math.inf)) as connection:
                assert present(connection, ticket, 0, 1) == REFUSED
    assert covered == 301_001


@pytest.mark.parametrize("skew_s", [-1e7, 1e7])
async def test_a_ticket_expires_by_the_clock_of_the_node_that_serves_it(volume, monkeypatch, skew_s):
    for module in (read_maps, ticket_keys):
        monkeypatch.setattr(module, "monotonic", lambda: reads.monotonic() + skew_s)
    assert read(volume.reader, await volume.places(), 0, 9) == DATA[:9]
    assert error_of(volume.reader, await volume.places(valid_s=0)) == errno.EKEYEXPIRED


async def test_a_ticket_outlasts_one_change_of_the_key_but_not_two(volume, monkeypatch):
    monkeypatch.setattr(reads, "_KEY_S", 0)
    places = await volume.places()
    for _ in range(2):
        assert read(volume.reader, places, 0, len(DATA)) == DATA
        for node in volume.nodes.values():
            await node.tickets._maintain()
    assert error_of(volume.reader, places) == errno.EKEYEXPIRED


async def test_a_connection_that_the_node_has_closed_is_replaced(volume):
    places = await volume.places()
    for _ in range(2):
        assert read(volume.reader, places, 0, len(DATA)) == DATA
        for node in volume.nodes.values():
            for connection in node.connections:
                connection.close()


def test_only_the_first_read_waits_for_a_silent_node():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        places = (
            (0, encode_place(9, [Source(SourceKind.NODE, 1, 0, 9, b"127.0.0.1", b"t", silent.getsockname()[1])])),
        )
        reader = new_reader(NODE_CLIENT, timeout_s=0.5)
        assert [error_of(reader, places) for _ in range(2)] == [errno.ETIMEDOUT, errno.EHOSTDOWN]


async def test_a_node_is_used_again_once_the_maintenance_has_reached_it():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        places = (
            (0, encode_place(9, [Source(SourceKind.NODE, 1, 0, 9, b"127.0.0.1", b"t", closed.getsockname()[1])])),
        )
        reader = new_reader(NODE_CLIENT)
        assert error_of(reader, places) == errno.ECONNREFUSED
        closed.listen()
        with closing(ServingNode({}, closed)):
            assert error_of(reader, places) == errno.EHOSTDOWN
            reader.maintain(0)
            assert error_of(reader, places) == errno.EKEYEXPIRED
