"""Those who connect while this process can open nothing more."""

import errno
import socket

import pytest
import trio
import trio.testing

from dwd.net.accept_loop import attend
from dwd.net.connection_slots import ConnectionSlot, ConnectionSlots


class Port:
    """A listener that fails first, and then has one caller."""

    def __init__(self, number: int) -> None:
        ours, self.theirs = socket.socketpair()
        self._coming: list[OSError | trio.SocketStream] = [
            OSError(number, "it failed"),
            trio.SocketStream(trio.socket.from_stdlib_socket(ours)),
        ]

    async def accept(self) -> trio.SocketStream:
        """See attend()."""
        await trio.lowlevel.checkpoint()
        if not self._coming:
            await trio.sleep_forever()
        came = self._coming.pop(0)
        if isinstance(came, OSError):
            raise came
        return came


@pytest.mark.parametrize("number", [errno.EMFILE, errno.ENFILE])
async def test_no_more_descriptors(number: int, autojump_clock: trio.testing.MockClock) -> None:
    """Whoever comes waits until there are some again."""
    port, places = Port(number), ConnectionSlots(1)
    served = trio.Event()

    async def serve(stream: trio.SocketStream, _: ConnectionSlot) -> None:
        await stream.aclose()
        served.set()

    with port.theirs:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(attend, port, serve, lambda _: places)
            await served.wait()
            nursery.cancel_scope.cancel()
    assert trio.current_time() > 0
