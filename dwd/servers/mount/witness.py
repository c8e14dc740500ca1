"""The mount socket of a witness node, which rejects every mount with an explanation.

Without a socket, a mount would try to start a daemon, find the data directory locked, and wait.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from dwd.codec.frame import FrameReader, encode_header
from dwd.model.errors import BadConfig, BadRequest, DwError
from dwd.model.limits import CONNECTIONS_MAX
from dwd.servers.mount.queries import failed
from dwd.system.net.accept_loop import attend
from dwd.system.net.connection_slots import ConnectionSlots
from dwd.wire.messages import encode_message

_HELLO_S_MAX: Final = 10.0


async def refuse_mounts(listener: trio.SocketListener, data: Path) -> None:
    """Reject mounts until cancelled. `data` is the data directory."""
    refusal = BadConfig(
        f"the node in {data} is a witness and does not serve mounts: mount through a node that has bricks"
    )
    slots = ConnectionSlots(CONNECTIONS_MAX)
    await attend(listener, lambda stream, _: refuse_hello(stream, refusal), lambda _: slots)


async def refuse_hello(stream: trio.SocketStream, failure: DwError) -> None:
    """Read the Hello, then send the refusal. Closing with unread data would discard the reply."""
    reader, body = FrameReader(payload_max=0), encode_message(failed(failure))
    async with stream:
        with suppress(OSError, trio.BrokenResourceError, BadRequest), trio.move_on_after(_HELLO_S_MAX):
            while count := await stream.socket.recv_into(reader.space()):
                if frames := reader.received(count):
                    await stream.send_all(encode_header(frames[0].correlation, len(body), 0) + body)
                    return
