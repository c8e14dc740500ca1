"""HTTP requests to a gateway: connection pooling, authentication and bounded retries."""

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from http import HTTPStatus
from typing import IO, Final, TypeAlias

import urllib3
from urllib3.exceptions import HTTPError, MaxRetryError

from dwfs.sdk.errors import error_of

Body: TypeAlias = bytes | IO[bytes] | Iterable[bytes]
BLOCK_BYTES: Final = 1 << 20
_CONNECTIONS_KEPT: Final = 32
_ERROR_BYTES_MAX: Final = 1 << 16
_ATTEMPTS: Final = 5


class _RepeatWhenThrottled(urllib3.Retry):
    """Repeats a request only if the gateway cannot have acted on it: a failed connection attempt, or status 429."""

    RETRY_AFTER_STATUS_CODES = frozenset({HTTPStatus.TOO_MANY_REQUESTS})


_SAFE: Final = urllib3.Retry(_ATTEMPTS, redirect=False, other=0, backoff_factor=0.1, raise_on_status=False)
_UNSAFE: Final = _RepeatWhenThrottled(
    _ATTEMPTS, read=0, redirect=False, other=0, allowed_methods=None, backoff_factor=0.1, raise_on_status=False
)
_ONCE: Final = _UNSAFE.new(respect_retry_after_header=False)


class Transport:
    """Connections to one gateway. Threads may share it, and a forked or unpickled copy opens its own connections."""

    def __init__(self, url: str, token: str, ca_file: str | None, timeout: float) -> None:
        address = urllib3.util.parse_url(url)
        if address.scheme not in {"http", "https"} or not address.host:
            raise ValueError(f"the gateway's URL must have the form https://HOST:PORT, not {url!r}")
        if not (token.isascii() and token.isprintable()):
            raise ValueError("the token contains a character that no token has")
        self.url = url.rstrip("/")
        self._settings = (url, token, ca_file, timeout)
        self._pools: dict[int, urllib3.PoolManager] = {}  # by process id

    def __reduce__(self) -> tuple[type["Transport"], tuple[str, str, str | None, float]]:
        return Transport, self._settings

    def close(self) -> None:
        """Close the idle connections."""
        self._pools.clear()

    @contextmanager
    def request(
        self, method: str, target: str, subject: str, body: Body | None = None, headers: Mapping[str, str] | None = None
    ) -> Iterator[urllib3.BaseHTTPResponse]:
        """Send a request and provide its successful response. Raises an OSError that names `subject` otherwise."""
        _, token, _, timeout = self._settings
        # A stream cannot be sent twice.
        retries = _SAFE if method == "GET" else _UNSAFE if body is None or isinstance(body, bytes) else _ONCE
        try:
            response = self._pool().request(
                method,
                self.url + target,
                body=body,
                headers={"Authorization": f"Bearer {token}", **(headers or {})},
                retries=retries,
                redirect=False,
                timeout=timeout,
                preload_content=False,
            )
            try:
                if response.status >= HTTPStatus.MULTIPLE_CHOICES:
                    raise error_of(response.status, response.read(_ERROR_BYTES_MAX), subject)
                yield response
                response.drain_conn()
            finally:
                response.close()  # no effect on a connection that has returned to the pool
                response.release_conn()
        except HTTPError as error:
            cause = error.reason if isinstance(error, MaxRetryError) else error
            raise ConnectionError(f"{subject}: the request to {self.url} failed: {cause}") from error

    def _pool(self) -> urllib3.PoolManager:
        if (pool := self._pools.get(os.getpid())) is None:
            pool = urllib3.PoolManager(maxsize=_CONNECTIONS_KEPT, ca_certs=self._settings[2], blocksize=BLOCK_BYTES)
            self._pools = {os.getpid(): pool}
        return pool
