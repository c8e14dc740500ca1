"""The daemon's admin and mount sockets. They stay open while a standby takes over, so that its mounts keep waiting."""

from contextlib import AsyncExitStack
from pathlib import Path

import attrs
import trio

from dwd.system.host.data_dir import ADMIN_SOCKET, MOUNT_SOCKET
from dwd.system.net.unix_listener import open_listener


@attrs.define(eq=False)
class LocalSockets:
    """The listeners in one data directory."""

    data: Path
    _admin_group: str | None
    _stack: AsyncExitStack = attrs.Factory(AsyncExitStack)
    _listeners: tuple[trio.SocketListener, trio.SocketListener] | None = None

    async def open(self) -> tuple[trio.SocketListener, trio.SocketListener]:
        """Return the admin and mount listeners. The caller holds the directory's lock. Raises Refusal, Fault."""
        if self._listeners is None:
            self._listeners = (
                await self._stack.enter_async_context(open_listener(self.data, ADMIN_SOCKET, self._admin_group)),
                await self._stack.enter_async_context(open_listener(self.data, MOUNT_SOCKET)),
            )
        return self._listeners

    async def close(self) -> None:
        """Close and remove the sockets, if they are open."""
        await self._stack.aclose()
