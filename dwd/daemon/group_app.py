"""The process of one replica of a group other than the root group. Only the node's daemon starts it (ADR 63)."""

import gc
import logging
import os
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import msgspec
import trio

from dwd.codec.buffer_pool import keep_freed_memory
from dwd.codec.frame import FrameReader
from dwd.daemon.app import YOUNG_OBJECTS_MAX, give_back_memory
from dwd.daemon.group_node import open_group
from dwd.daemon.wiring.group import GroupConfiguration
from dwd.daemon.wiring.node import Node
from dwd.model.errors import DwError, VolumeMismatch, first_error
from dwd.partitions.supervisor import REFUSED_STATUS
from dwd.servers.admin.server import AdminGateway
from dwd.servers.mount.rpc import serve_mounts
from dwd.servers.peer.groups import serve_control_socket
from dwd.system.host import systemd
from dwd.system.host.log_format import prefix_messages, start_logging
from dwd.system.host.stop_signals import ignore_hangups, ignore_stop_signals
from dwd.system.host.wall_clock import SystemClock
from dwd.system.net.group_sockets import GROUP_SOCKETS
from dwd.system.net.unix_listener import open_listener, peer_of
from dwd.system.runtime.stall_timeout import StallTimeout
from dwd.wire.group_messages import GROUP_BODY_BYTES_MAX, GroupSettings, GroupStart
from dwd.wire.peer_messages import Purpose

_log = logging.getLogger("dwd.daemon")


def main() -> int:
    """Serve until standard input closes, and return the exit code."""
    ignore_stop_signals()  # a service manager signals all processes, but the daemon stops this one
    ignore_hangups()
    keep_freed_memory()
    systemd.raise_open_file_limit()
    status = 0
    try:
        trio.run(_serve)
    except* DwError as failures:  # before Python 3.11.4, sys.exit() here would raise an exception group
        _log.error("%s", failure := first_error(failures))
        status = REFUSED_STATUS if isinstance(failure, VolumeMismatch) else 1
    return status


async def _messages() -> AsyncIterator[bytes]:
    reader = FrameReader(body_max=GROUP_BODY_BYTES_MAX, payload_max=0)
    async with trio.lowlevel.FdStream(os.dup(sys.stdin.fileno())) as pipe:
        while data := await pipe.receive_some(len(reader.space())):
            reader.space()[: len(data)] = data
            for frame in reader.received(len(data)):
                yield frame.body


async def _serve() -> None:
    messages = _messages()
    if (first := await anext(messages, None)) is None:
        return
    start = msgspec.msgpack.decode(first, type=GroupStart)
    start_logging("json" if start.options.log_format == "json" else "console")
    prefix_messages(f"group {start.identity.group}: ")
    configuration = GroupConfiguration(start.settings)
    async with open_group(start, configuration) as node, AsyncExitStack() as stack:
        gc.freeze()
        gc.set_threshold(YOUNG_OBJECTS_MAX)
        directory = Path(os.fsdecode(start.directory))
        control = await stack.enter_async_context(open_listener(directory, GROUP_SOCKETS[Purpose.GROUP_CONTROL]))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.run)
            nursery.start_soon(serve_control_socket, control, node.replica)
            nursery.start_soon(_serve_clients, node, directory)
            nursery.start_soon(give_back_memory)
            async for body in messages:
                configuration.adopt(node, msgspec.msgpack.decode(body, type=GroupSettings))
            await node.stopping()
            await node.step_down()
            nursery.cancel_scope.cancel()


async def _serve_clients(node: Node, directory: Path) -> None:
    """Listen only once the replica can serve, so that local mounts use another one until then."""
    await node.mounts.loaded.wait()
    gateway = AdminGateway(
        node.commands(),
        owner_uid=os.geteuid(),
        peer_of=peer_of,
        audit=lambda _: None,
        wall_clock_ns=SystemClock().now_ns,
        stall_timeout=StallTimeout(node.peering.stalled),
        observers=node.observers,
        guards=node.guards,
    )
    listen = partial(open_listener, directory)
    async with (
        listen(GROUP_SOCKETS[Purpose.GROUP_ADMIN]) as admin,
        listen(GROUP_SOCKETS[Purpose.GROUP_MOUNT]) as mounts,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(gateway.run, admin)
        nursery.start_soon(serve_mounts, mounts, node.mount_services)


if __name__ == "__main__":
    sys.exit(main())
