"""The connection to a group other than the root group. It has the mount's session id and its own request numbers."""

from collections.abc import Callable

import attrs
import trio

from dwd.model.errors import DwError
from dwd.model.ids import InodeNumber
from dwd.model.partition_ids import first_index
from dwd.wire.messages import (
    Acknowledged,
    FlushRequested,
    LeasesRecalled,
    LocksAvailable,
    LocksLost,
    MountNotification,
    Orphaned,
    Reply,
    SpaceChanged,
    Welcome,
)
from dwfs.client.calls import Call
from dwfs.client.client import Client, Observer
from dwfs.client.fd_poller import FdPoller
from dwfs.client.handshake import ClientOptions


@attrs.frozen
class _GroupEvents:
    """Passes a group's events on. Exclusive access and the cluster version are the root group's to announce."""

    _mount: Observer
    _group: int
    _connected: Callable[[], None]

    def holding(self) -> tuple[InodeNumber, ...]:
        return self._mount.holding()

    def welcomed(self, welcome: Welcome) -> None:
        self._mount.pushed(Orphaned(welcome.orphans))
        self._mount.pushed(LocksLost())
        self._mount.pushed(SpaceChanged(welcome.available))
        self._connected()

    def pushed(self, push: MountNotification) -> None:
        if isinstance(push, FlushRequested):  # the number tells the router where to send the confirmation
            self._mount.pushed(FlushRequested(first_index(self._group) + push.number))
        elif isinstance(push, Orphaned | LeasesRecalled | LocksAvailable | LocksLost):
            self._mount.pushed(push)

    def abandoned(self) -> None:
        self._mount.abandoned()


class GroupClient(Client):
    """The client of one group. `examine` returns the reply to deliver, or None if it has taken over the call."""

    def __init__(
        self,
        options: ClientOptions,
        observer: Observer,
        poller: FdPoller,
        examine: Callable[[Client, int, Reply], Reply | None],
        connected: Callable[[], None],
    ) -> None:
        super().__init__(options, _GroupEvents(observer, options.group, connected), poller)
        self._examine = examine
        self._open = trio.CancelScope()
        self.is_started = False
        self.synced_before = self.next_request  # a barrier has covered the changes with lower request numbers

    def start(self, nursery: trio.Nursery) -> None:
        """Connect, and maintain the connection until closed."""
        self.is_started = True
        nursery.start_soon(self._stay_connected)

    async def _stay_connected(self) -> None:
        self._calls.daemon_left(trio.current_time())
        with self._open:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.expire)
                await self._reconnect_loop()

    def disconnect(self, refusal: DwError | None = None) -> None:
        """Drop the connection. With a refusal, calls fail promptly until there is a new one."""
        if self._connection is not None:
            self._drop_connection(self._connection)
        if refusal is not None:
            self._refuse_all(refusal)

    def close(self) -> None:
        """Disconnect for good, because the session or the group has ended."""
        self.disconnect()
        self._open.cancel()

    def acknowledge(self, call: Call) -> None:
        """Complete a call for which a group that has ended has nothing to do."""
        self._complete(call.correlation, Acknowledged(), memoryview(b""))

    def _accept(self, correlation: int, reply: Reply) -> Reply | None:
        return self._examine(self, correlation, reply)
