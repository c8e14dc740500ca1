"""A thousand callers that stay, and say nothing or a byte now and then: others are served all the while."""

import socket
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from urllib.parse import urlsplit

from dwd.codec.frame import HEADER_BYTES, encode_header
from dwd.gateways.web import http
from dwd.model.limits import CONNECTIONS_MAX
from dwd.wire.admin.protocol import SOCKET_NAME, encode_call
from dwd.wire.admin.registry import VERBS
from dwfs.config import SOCKET_NAME as MOUNT_SOCKET_NAME
from tests.integration.daemon import Daemon, dwd, wait_until
from tests.integration.test_metrics import address

_CALLERS = 1000
_ROUNDS = 3
_ANSWER_S_MAX = 10.0  # usually less than one, most of which is the start of Python; others may use the machine
_MEMORY_MIB_MAX = 30  # that the daemon may grow by
_STATUS = encode_call(VERBS["status"], VERBS["status"].request())
_CALL = encode_header(1, len(_STATUS), 0) + _STATUS


@contextmanager
def crowd(daemon: Daemon, family: int, at: object) -> Iterator[list[socket.socket]]:
    """They stay until the end, by which the daemon has not grown."""
    before = daemon.rss_mib()
    callers = [socket.socket(family) for _ in range(_CALLERS)]
    try:
        for one in callers:
            one.connect(at)  # type: ignore[arg-type]
        yield callers
        assert daemon.rss_mib() - before < _MEMORY_MIB_MAX
        assert "Traceback" not in daemon.log()
    finally:
        for one in callers:
            one.close()


def say(callers: list[socket.socket], byte: int) -> None:
    """Some have been hung up on."""
    for one in callers:
        with suppress(ConnectionError):
            one.send(bytes([byte]))


def still_there(callers: list[socket.socket]) -> int:
    """How many have not been hung up on."""
    return sum(not is_closed(one) for one in callers)


def is_closed(one: socket.socket) -> bool:
    """Whether the daemon has hung up on it."""
    try:
        return one.recv(1, socket.MSG_DONTWAIT) == b""
    except BlockingIOError:
        return False
    except ConnectionError:
        return True


def test_status_is_answered_in_a_crowd(daemon: Daemon) -> None:
    """So is who says its own call byte by byte, as long as it is not the oldest."""
    with crowd(daemon, socket.AF_UNIX, str(daemon.data / SOCKET_NAME)) as callers:
        for byte in _CALL[:_ROUNDS]:
            say(callers[1::2], byte)
            begun = time.monotonic()
            assert dwd("status", "--json", "--data", daemon.data).code == 0
            assert time.monotonic() - begun < _ANSWER_S_MAX
        wait_until(lambda: still_there(callers) <= CONNECTIONS_MAX)
        slow = callers[-1]
        for byte in _CALL[_ROUNDS:]:
            slow.send(bytes([byte]))
        slow.settimeout(_ANSWER_S_MAX)
        assert len(slow.recv(HEADER_BYTES)) == HEADER_BYTES


def test_metrics_are_read_in_a_crowd(daemon: Daemon) -> None:
    """The port of the pages is everybody's on this machine."""
    page = address(daemon.data)
    at = urlsplit(page)
    with crowd(daemon, socket.AF_INET, (at.hostname, at.port)) as callers:
        for byte in b"GET"[:_ROUNDS]:
            say(callers[1::2], byte)
            with urllib.request.urlopen(page, timeout=_ANSWER_S_MAX) as answer:
                assert b"dwfs_build_info" in answer.read()
        wait_until(lambda: still_there(callers) <= http.CONNECTIONS_MAX)


def test_a_mount_comes_and_stays_in_a_crowd(daemon: Daemon) -> None:
    """Whoever has greeted keeps its place when more come, however silent it is."""
    mount = daemon.client()
    at = str(daemon.data / MOUNT_SOCKET_NAME)
    with crowd(daemon, socket.AF_UNIX, at) as callers:
        assert mount.lookup(b"none") is None
        mount.close()
        later = daemon.client()
        assert later.lookup(b"none") is None
        wait_until(lambda: still_there(callers) <= CONNECTIONS_MAX)
