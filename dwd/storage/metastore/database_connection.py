"""A PostgreSQL connection that fails when the server is silent.

TCP keepalives do not detect a hung server, or a proxy that acknowledges packets and forwards nothing.
"""

import math
import time
from typing import TypeVar

import psycopg
from psycopg.abc import PQGen
from psycopg.rows import TupleRow

_T = TypeVar("_T")


class ServerSilentError(psycopg.OperationalError):
    """No data has been sent or received for too long. The statement may still take effect."""


class TimedConnection(psycopg.Connection[TupleRow]):
    """A connection whose statements raise ServerSilentError."""

    silence_s_max = math.inf

    def wait(self, gen: PQGen[_T], interval: float = 0.1, timeout: float | None = None) -> _T:  # noqa: ARG002
        """Run one exchange with the server. Only notifications, which are not used, have a `timeout`."""
        return super().wait(self._timed(gen), interval)

    def _timed(self, exchange: PQGen[_T]) -> PQGen[_T]:
        active_at = time.monotonic()
        try:
            awaited = next(exchange)
            while True:
                ready = yield awaited  # resumed ten times a second, even if the socket is not ready
                if ready:
                    active_at = time.monotonic()
                elif time.monotonic() - active_at > self.silence_s_max:
                    raise ServerSilentError(f"the server has not responded for {self.silence_s_max:.0f} s")
                awaited = exchange.send(ready)
        except StopIteration as end:
            result: _T = end.value
            return result
