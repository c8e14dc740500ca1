"""Queries that need the state to be confirmed up to date. Those of a batch wait together and are answered together."""

from collections.abc import Callable
from functools import partial

from dwd.model.cluster import ReadLevel
from dwd.model.errors import Overloaded, Unreachable
from dwd.servers.mount.inflight import Incoming
from dwd.servers.mount.responder import Responder
from dwd.storage.metadata.read_consistency import ReadConsistency


class StaleQueries:
    """The queries of one connection that wait for a fresher state, and are then given to `serve`."""

    def __init__(self, freshness: ReadConsistency, responder: Responder, serve: Callable[[Incoming], None]) -> None:
        self._freshness = freshness
        self._responder = responder
        self._serve = serve
        self._added: dict[ReadLevel, list[Incoming]] = {}

    def add(self, level: ReadLevel, incoming: Incoming) -> None:
        """Defer a query. The caller must then call schedule()."""
        self._added.setdefault(level, []).append(incoming)
        self._responder.limiter.take(incoming)

    def schedule(self) -> None:
        """Ask for the confirmation that the added queries need."""
        if not self._added:
            return
        added, self._added = self._added, {}
        for level, waiting in added.items():
            refuse = partial(self._answer, waiting, self._refuse)
            try:
                self._freshness.when_fresh(level, partial(self._answer, waiting, self._serve), refuse)
            except Overloaded:
                refuse()

    def _answer(self, waiting: list[Incoming], answer: Callable[[Incoming], None]) -> None:
        responder = self._responder
        if responder.nursery is None:
            return  # the mount has disconnected
        in_batch, responder.in_batch = responder.in_batch, True
        for incoming in waiting:
            responder.limiter.release(incoming)  # one that goes on to wait for a disk is counted again
            answer(incoming)
        responder.in_batch = in_batch
        if not in_batch:
            responder.flush()

    def _refuse(self, incoming: Incoming) -> None:
        failure = Unreachable("no response from a cluster leader; see `dwd node ls`")
        self._responder.refuse(incoming.correlation, failure)
