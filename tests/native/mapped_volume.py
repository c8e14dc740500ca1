"""A volume whose six bricks belong to three nodes, each with a real ticket server on a loopback port."""

import hashlib
import os
import random
import socket
import threading
from contextlib import contextmanager, suppress
from unittest.mock import Mock

import msgspec

from dwd.codec.segment_frames import FrameCodec
from dwd.model.cluster_version import NEWEST
from dwd.model.protection import Protection
from dwd.servers.peer.reads import TicketServer
from dwd.storage.files.read_maps import BucketCaches, ReadMapper, Recipient
from dwd.storage.files.ticket_keys import TicketKeys
from dwd.system.native._native import ExtentMap, PlaceReader
from dwd.wire.messages import MapReads
from tests.harness.data_connections import accept, connected, node_context
from tests.harness.time_limits import HANG_S
from tests.unit.fixtures.storage_node import StorageNode

NODE_CLIENT, SERVER = node_context(is_server=False), node_context(is_server=True)


def certificate_of(context):
    with connected(context) as (_, accepted):
        return accepted.peer_certificate()


def new_reader(context=None, reads_max=8, stall_s=HANG_S, timeout_s=HANG_S):
    reader = PlaceReader(reads_max, 4, stall_s, timeout_s)
    if context is not None:
        reader.set_context(context)
    return reader


def read(reader, places, offset, length):
    reader.read_into(ExtentMap(places), offset, buffer := bytearray(length))
    return buffer


def mixed_data(length, seed=0):
    """Return data of which some frames compress and others do not."""
    rng = random.Random(seed)
    return b"".join(
        rng.randbytes(rng.choice((100, 9000, 150_000))).ljust(150_000) for _ in range(length // 150_000 + 1)
    )[:length]


@contextmanager
def hung(path):
    """Make every open of a file block."""
    kept = path.rename(path.with_name("kept"))
    os.mkfifo(path)
    try:
        yield
    finally:
        writer = os.open(path, os.O_RDWR)
        kept.rename(path)
        os.close(writer)


class ServingNode:
    def __init__(self, directories, listener=None):
        self.tickets = TicketServer(Mock(data_client=NODE_CLIENT), b"", lambda: directories)
        self._node_certificate = certificate_of(NODE_CLIENT)
        self._listener = listener or socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self.connections, self._threads = [], [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def _accept(self):
        with suppress(OSError):  # closed
            while True:
                self.connections.append(accept(self._listener, SERVER))
                self._threads.append(threading.Thread(target=self._serve, args=self.connections[-1:]))
                self._threads[-1].start()

    def _serve(self, connection):
        with suppress(OSError):  # likewise
            certificate = connection.peer_certificate()
            self.tickets.serve(connection, certificate, is_node=certificate == self._node_certificate)
        connection.close()

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._threads[0].join()
        self._listener.close()
        for connection in self.connections:
            connection.close()
        for thread in self._threads:
            thread.join()


class MappedVolume:
    """Node 1 issues the maps."""

    def __init__(self, directory, protection=Protection(4, 2), codec=FrameCodec()):  # noqa: B008
        self.storage = storage = StorageNode(directory, protection=protection, codec=codec)
        for brick, record in storage.bricks.records().items():
            storage.bricks.update(msgspec.structs.replace(record, node=1 + brick % 3))
        directories = {brick: bytes(storage.path(brick) / "shards") for brick in storage.bricks.records()}
        self.nodes = {node: ServingNode(directories) for node in (1, 2, 3)}
        self.state = Mock(wraps=storage.state, version=NEWEST, find_node=self._record, volume=storage.state.volume)
        self.ask = Mock(side_effect=lambda node: self.nodes[node].tickets.ticket_key())
        self.mapper = ReadMapper(1, storage.segments, BucketCaches(b"", b"", Mock()), TicketKeys(self.ask))
        self.context = node_context(is_server=False)
        self.holder = hashlib.sha256(certificate_of(self.context)).digest()
        self.reader, self.number = new_reader(self.context), storage.make(b"file")

    def _record(self, node):
        return Mock(id=node, address=f"127.0.0.1:{self.nodes[node].port}")

    async def places(self, offset=0, length=64 << 20, *, is_local=False, valid_s=HANG_S):
        request = MapReads(self.number, offset, length, self.holder, reads_files=True)
        return (await self.mapper.map(self.state, request, Recipient(is_local, False, valid_s))).places

    def close(self):
        for node in self.nodes.values():
            node.close()
