"""The pages by which others watch a node: /metrics, /healthz, /readyz; and, on the loopback, the one for people.

Rules: beyond the loopback a page of figures takes the token; whether a node is ready is no secret. On the loopback the
Host header must name it: else a page of the web could read here through the reader's own browser, under a name that
leads to 127.0.0.1.
"""

from collections.abc import Callable, Sequence
from hmac import compare_digest
from http import HTTPStatus
from typing import Final

import attrs
import trio

from dwd.gateways.dashboard import ROOT, Dashboard
from dwd.gateways.http import Asked, Flow, Page, plain
from dwd.model.cluster import Address
from dwd.wire.metric import Reading

METRICS_PATH: Final = "/metrics"
ALIVE_PATH: Final = "/healthz"  # the process answers
READY_PATH: Final = "/readyz"  # and serves files


@attrs.frozen
class Observation:
    """Answers (dwd.gateways.http.Answer)."""

    readings: Callable[[], Sequence[Reading]]
    unready: Callable[[], Sequence[str]]  # why it does not serve files now
    is_local: bool  # only this machine reaches it
    token: str | None  # None: whoever reaches it may read
    dashboard: Dashboard | None = None  # None: it is not served here

    async def answer(self, asked: Asked) -> Page | Flow:
        """The page of a path."""
        if self.is_local and not Address(_host(asked), 0).is_loopback:
            return plain(HTTPStatus.MISDIRECTED_REQUEST, "this address is localhost: ask for it by that name")
        if asked.path == ALIVE_PATH:
            return plain(HTTPStatus.OK, "alive")
        if asked.path == READY_PATH:
            return self._ready()
        if self.dashboard is not None and f"{asked.path}/".startswith(ROOT):
            return await self.dashboard.answer(asked)
        if asked.path != METRICS_PATH:
            return plain(HTTPStatus.NOT_FOUND)
        return await self._metrics(asked)

    def _ready(self) -> Page:
        reasons = self.unready()
        if reasons:
            return plain(HTTPStatus.SERVICE_UNAVAILABLE, f"not ready: {'; '.join(reasons)}")
        return plain(HTTPStatus.OK, "ready")

    def _may_read(self, asked: Asked) -> bool:
        if self.token is None:
            return True
        given = asked.headers.get("authorization", "").encode("latin-1")
        return compare_digest(given, f"Bearer {self.token}".encode())

    async def _metrics(self, asked: Asked) -> Page:
        """Read in one turn; a thread makes the text of it."""
        if not self._may_read(asked):
            return attrs.evolve(plain(HTTPStatus.UNAUTHORIZED), headers=(("WWW-Authenticate", "Bearer"),))
        readings, accept = self.readings(), asked.headers.get("accept", "")
        body, kind = await trio.to_thread.run_sync(_page, readings, accept)
        return Page(HTTPStatus.OK, body, kind)


def _page(readings: Sequence[Reading], accept: str) -> tuple[bytes, str]:
    from dwd.gateways.metrics_page import metrics_page  # noqa: PLC0415 - see there

    return metrics_page(readings, accept)


def _host(asked: Asked) -> str:
    """Without the port."""
    host = asked.headers.get("host", "")
    return host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
