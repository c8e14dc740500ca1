"""Serving a client-only mount that reads from this node, and has its session on another."""

from dwd.model.cluster_version import AUDITED_MOUNTS
from dwd.servers.mount.handler import Handler
from dwd.servers.mount.inflight import Incoming
from dwd.wire import messages as wire


class ReaderHandler(Handler):
    """The role that OpenReader selects in the group that it names."""

    _is_open = False

    def accepts(self, request: wire.Request) -> bool:
        """Allow only ReadLocated."""
        return self._is_open and isinstance(request, wire.ReadLocated)

    def _dispatch(self, incoming: Incoming) -> None:
        request = incoming.request
        if isinstance(request, wire.OpenReader):
            self._authorizer.enter(request.label, AUDITED_MOUNTS)
            self._is_open = True
            self._responder.reply(incoming.correlation, wire.Acknowledged())
        else:
            assert isinstance(request, wire.ReadLocated)
            self.reads.read(incoming, request, self._services.reader)
