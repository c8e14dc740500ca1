"""Other clients are still served while a thousand connections stay idle or send an occasional byte."""

import socket
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from urllib.parse import urlsplit

import pytest

from dwd.codec.frame import HEADER_BYTES, encode_header
from dwd.model.limits import CONNECTIONS_MAX
from dwd.servers.web import http
from dwd.wire.admin.protocol import SOCKET_NAME, encode_call
from dwd.wire.admin.registry import COMMANDS_BY_NAME
from dwfs.config import SOCKET_NAME as MOUNT_SOCKET_NAME
from tests.harness.time_limits import HANG_S, time_limit
from tests.integration.daemon import Daemon, dwd, wait_until
from tests.integration.metrics_page import address

_CALLERS = 1000
_ROUNDS = 3
_REPLY_TIMEOUT_S = 10.0  # usually under 1 s, mostly Python startup; allows for a shared machine
_MEMORY_MIB_MAX = 30  # the daemon's permitted growth
_STATUS = encode_call(COMMANDS_BY_NAME["status"], COMMANDS_BY_NAME["status"].request())
_CALL = encode_header(1, len(_STATUS), 0) + _STATUS


@contextmanager
def idle_connections(daemon: Daemon, family: int, target: object) -> Iterator[list[socket.socket]]:
    """Hold many connections open, and check at the end that the daemon's memory stayed bounded."""
    before = daemon.rss_mib()
    callers = [socket.socket(family) for _ in range(_CALLERS)]
    try:
        for caller in callers:
            caller.connect(target)  # type: ignore[arg-type]
        yield callers
        assert daemon.rss_mib() - before < _MEMORY_MIB_MAX
        assert "Traceback" not in daemon.log()
    finally:
        for caller in callers:
            caller.close()


def send_byte(callers: list[socket.socket], byte: int) -> None:
    """Send one byte on each connection, ignoring those that the daemon has closed."""
    for caller in callers:
        with suppress(ConnectionError):
            caller.send(bytes([byte]))


def count_open(callers: list[socket.socket]) -> int:
    """Return how many connections the daemon has not closed."""
    return sum(not is_closed(caller) for caller in callers)


def is_closed(connection: socket.socket) -> bool:
    """Return whether the daemon has closed a connection."""
    try:
        return connection.recv(1, socket.MSG_DONTWAIT) == b""
    except BlockingIOError:
        return False
    except ConnectionError:
        return True


@pytest.mark.long
def test_status_is_served_despite_many_idle_connections(daemon: Daemon) -> None:
    """A client that sends its call byte by byte is served too, unless it is the oldest."""
    with idle_connections(daemon, socket.AF_UNIX, str(daemon.data / SOCKET_NAME)) as callers:
        for byte in _CALL[:_ROUNDS]:
            send_byte(callers[1::2], byte)
            started = time.monotonic()
            assert dwd("status", "--json", "--data", daemon.data).code == 0
            assert time.monotonic() - started < time_limit(_REPLY_TIMEOUT_S)
        wait_until(lambda: count_open(callers) <= CONNECTIONS_MAX)
        slow = callers[-1]
        for byte in _CALL[_ROUNDS:]:
            slow.send(bytes([byte]))
        slow.settimeout(HANG_S)
        assert len(slow.recv(HEADER_BYTES)) == HEADER_BYTES


@pytest.mark.long
def test_metrics_are_served_despite_many_idle_connections(daemon: Daemon) -> None:
    """Every local user can connect to the HTTP port."""
    page = address(daemon.data)
    url = urlsplit(page)
    with idle_connections(daemon, socket.AF_INET, (url.hostname, url.port)) as callers:
        for byte in b"GET"[:_ROUNDS]:
            send_byte(callers[1::2], byte)
            with urllib.request.urlopen(page, timeout=_REPLY_TIMEOUT_S) as response:
                assert b"dwfs_build_info" in response.read()
        wait_until(lambda: count_open(callers) <= http.CONNECTIONS_MAX)


def test_mounts_connect_and_stay_despite_many_idle_connections(daemon: Daemon) -> None:
    """A connection that has sent Hello is never evicted, however long it is idle."""
    mount = daemon.client()
    path = str(daemon.data / MOUNT_SOCKET_NAME)
    with idle_connections(daemon, socket.AF_UNIX, path) as callers:
        assert mount.lookup(b"none") is None
        mount.close()
        later = daemon.client()
        assert later.lookup(b"none") is None
        wait_until(lambda: count_open(callers) <= CONNECTIONS_MAX)
