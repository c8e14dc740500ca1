"""What the roles of a mount connection share: a request reaches a role only through the authorization step."""

from abc import ABC, abstractmethod
from typing import final

from dwd.model.errors import DwError
from dwd.servers.mount.authorization import Authorizer, DeletedInode, Preparation
from dwd.servers.mount.inflight import Incoming
from dwd.servers.mount.path_guard import UnknownPath
from dwd.servers.mount.reads import FileReads
from dwd.servers.mount.responder import Responder
from dwd.servers.mount.services import MountServices
from dwd.statemachine.schema.state import State
from dwd.wire import messages as wire
from dwd.wire.checks import check_request


class Handler(ABC):
    """The role that a greeting has selected. The greeting is its first request."""

    takes_payloads = False
    is_awaited = False  # a request of the current batch is waiting for the log to be durable

    def __init__(self, services: MountServices, responder: Responder, authorizer: Authorizer) -> None:
        self._services = services
        self._responder = responder
        self._authorizer = authorizer
        self.reads = FileReads(services, responder, lambda request: authorizer.search_and_check(self._state, request))

    @property
    def _state(self) -> State:
        """The state that the requests refer to."""
        return self._services.metadata.state

    @abstractmethod
    def accepts(self, request: wire.Request) -> bool:
        """Return whether the protocol allows a request after the greeting. Otherwise the connection is closed."""

    def receive(self, incoming: Incoming) -> Preparation | None:
        """Serve a request, now or later, or return a step after which it must be received again. Raises DwError."""
        check_request(incoming.request)
        self._serve(incoming)
        return None

    def end_batch(self) -> None:
        """Start the work that the requests of one socket read share."""
        self.reads.end_batch()

    def closed(self, *, has_hung_up: bool) -> None:  # noqa: B027 - only a session outlives its connection
        """Record the end of the connection."""

    @final
    def _serve(self, incoming: Incoming) -> None:
        """Authorize a request and dispatch it. Raises DwError."""
        try:
            self._authorizer.check(self._state, incoming.request)
        except UnknownPath as unknown:
            self._responder.start(incoming, self._search_and_resume(incoming, unknown))
        except DeletedInode:
            self._responder.reply(incoming.correlation, wire.Found(None))
        else:
            self._dispatch(incoming)

    async def _search_and_resume(self, incoming: Incoming, unknown: UnknownPath) -> None:
        await self._authorizer.find(unknown)
        self._resume(incoming)

    def _resume(self, incoming: Incoming) -> None:
        """Serve a request that has waited."""
        try:
            self._serve(incoming)
        except DwError as failure:
            self._responder.refuse(incoming.correlation, failure)

    @abstractmethod
    def _dispatch(self, incoming: Incoming) -> None:
        """Reply to an authorized request, or start a task that does. Only `_serve` calls this. Raises DwError."""

    async def _map_reads(self, correlation: int, request: wire.MapReads) -> None:
        recipient = self._authorizer.recipient(request.number)
        self._responder.reply(correlation, await self._services.maps.map(self._state, request, recipient))
