"""The page of a real daemon and its overview: what it holds, and how rude callers fare with it."""

import contextlib
import http.client
import json
import re
import resource
import socket
import threading
import time
from collections.abc import Iterator
from urllib.parse import urlsplit

import pytest

from dwd.wire.messages import Measured
from dwd.wire.metric import SECONDS_BOUNDS
from dwd.wire.mount_counters import MountCounters, OperationTimes
from tests.integration.conftest import MakeDaemon
from tests.integration.daemon import Daemon, dwd, wait_until

HOSTILE = "<img src=x onerror=alert(1)>\x1b[2J"
SHOWN = "<img src=x onerror=alert(1)>\\x1b[2J"
CALLERS = 1000
CONNECTIONS_S_MAX = 4.0


class Caller:
    """Whoever asks the page's port."""

    def __init__(self, daemon: Daemon) -> None:
        self.daemon = daemon
        wait_until(self._is_served)
        parts = urlsplit(self.page)
        assert parts.hostname == "127.0.0.1"
        assert parts.port is not None
        self.at = parts.hostname, parts.port

    def _is_served(self) -> bool:
        """It is a moment after files are."""
        self.page = str(json.loads(dwd("status", "--data", self.daemon.data, "--json").out)["ui"])
        return bool(self.page)

    def ask(self, path: str, method: str = "GET", **headers: str) -> tuple[int, bytes, http.client.HTTPMessage]:
        """Status, body and headers; names of headers as in Python."""
        connection = http.client.HTTPConnection(*self.at, timeout=10)
        with contextlib.closing(connection):
            connection.request(method, path, headers={name.replace("_", "-"): text for name, text in headers.items()})
            answer = connection.getresponse()
            return answer.status, answer.read(), answer.headers

    def word(self) -> str:
        """A login."""
        address = str(json.loads(dwd("ui", "--data", self.daemon.data, "--json").out)["address"])
        page, _, word = address.partition("#")
        assert page == self.page
        return word

    def enter(self) -> str:
        """A cookie."""
        status, _, headers = self.ask("/ui/login", "POST", x_dwfs_login=self.word())
        assert status == 200
        return headers["Set-Cookie"].partition(";")[0]

    def listen(self, cookie: str) -> socket.socket:
        """A browser that is told everything, and has read nothing."""
        connected = socket.create_connection(self.at, timeout=10)
        connected.sendall(f"GET /ui/events HTTP/1.1\r\nHost: localhost\r\nCookie: {cookie}\r\n\r\n".encode())
        return connected


@pytest.fixture
def caller(daemon: Daemon) -> Caller:
    """Of a daemon that serves six bricks."""
    return Caller(daemon)


def events(connected: socket.socket) -> Iterator[dict[str, object]]:
    """What is told, as it comes."""
    received = b""
    while True:
        while (found := re.search(rb"data: (.*)\n\n", received)) is None:
            chunk = connected.recv(1 << 16)
            assert chunk, "it ended"
            received += chunk
        received = received[found.end() :]
        yield json.loads(found[1])


def test_the_overview_is_what_status_says(daemon: Daemon) -> None:
    """Of room, bricks, protection and health; and what a mount told becomes figures."""
    client = daemon.client()
    counts = (0, 1000, *(0,) * (len(SECONDS_BOUNDS) - 1))
    client.call(Measured((OperationTimes("read", counts, 0.1, 0),), MountCounters(read_bytes=1 << 20)))

    def top() -> dict[str, object]:
        return dict(json.loads(dwd("top", "--data", daemon.data, "--json").out))

    wait_until(lambda: any(top()["samples"]["read"]), 20)  # type: ignore[index]
    found, status = top(), json.loads(dwd("status", "--data", daemon.data, "--json").out)
    for name in ("state", "volume", "protection", "mounts"):
        assert found[name] == status[name], name
    assert [brick["id"] for brick in found["bricks"]] == [1, 2, 3, 4, 5, 6]  # type: ignore[attr-defined]
    assert (found["health"], found["findings"], found["leads"]) == ("ok", [], True)
    samples = found["samples"]
    assert 90 < max(samples["operations"]) < 210  # type: ignore[index]  # 1,000 in 5 to 10 s
    shown = dwd("top", "--once", "--data", daemon.data).out
    assert "healthy" in shown
    assert "4+2" in shown


def test_names_stay_text(make_daemon: MakeDaemon) -> None:
    """A brick that is called like markup, with an escape of the terminal in it, is shown escaped by both."""
    made = make_daemon()
    folder = made.data.parent / HOSTILE
    daemon = make_daemon("--brick", str(folder), data=made.data).start()
    caller = Caller(daemon)
    with caller.listen(caller.enter()) as connected:
        first = next(events(connected))
    assert first["bricks"][0]["path"].endswith(SHOWN)  # type: ignore[index]
    assert "\x1b" not in dwd("top", "--once", "--data", daemon.data).out


def test_a_login_is_good_once(caller: Caller) -> None:
    """For whoever comes first, by POST, with the word in a header; nobody else is told anything."""
    word = caller.word()
    assert caller.ask("/ui/login", "GET", x_dwfs_login=word)[0] == 405
    assert caller.ask("/ui/login", "POST")[0] == 403
    status, _, headers = caller.ask("/ui/login", "POST", x_dwfs_login=word)
    assert status == 200
    assert caller.ask("/ui/login", "POST", x_dwfs_login=word)[0] == 403
    cookie = headers["Set-Cookie"].partition(";")[0]
    for wrong in ("", cookie[:-1], cookie.partition("=")[0] + "="):
        status, body, _ = caller.ask("/ui/events", cookie=wrong)
        assert status == 401
        assert b"bricks" not in body
    with caller.listen(cookie) as connected:
        assert next(events(connected))["health"] == "ok"
    again = Caller(caller.daemon.restart())
    assert again.page == caller.page
    assert again.ask("/ui/events", cookie=cookie)[0] == 401


@pytest.mark.parametrize("path", ["/ui/", "/ui/events", "/ui/session", "/ui/app.js", "/metrics"])
def test_a_name_that_leads_here(caller: Caller, path: str) -> None:
    """A page of the web whose name was made to lead to 127.0.0.1 gets nothing, with the right cookie neither."""
    status, body, headers = caller.ask(path, host="evil.example", cookie=caller.enter())
    assert status == 421
    assert b"dwfs" not in body
    assert "Access-Control-Allow-Origin" not in headers


def test_the_page_is_left_out(make_daemon: MakeDaemon) -> None:
    """Where no metrics are served; dwd ui says so, and what to do."""
    daemon = make_daemon("--bricks", "1", "--metrics-listen", "off").start()
    assert json.loads(dwd("status", "--data", daemon.data, "--json").out)["ui"] == ""
    refused = dwd("ui", "--data", daemon.data, "--json")
    assert refused.error["code"] == "not-served"
    assert refused.code == 3


def test_a_browser_that_does_not_read(caller: Caller) -> None:
    """It costs the daemon no memory, and others are told as before."""
    cookie = caller.enter()
    slow = [caller.listen(cookie) for _ in range(4)]
    for one in slow:
        one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    with caller.listen(cookie) as connected:
        told = events(connected)
        next(told)
        before = caller.daemon.rss_mib()
        for _ in range(6):
            next(told)
    assert caller.daemon.rss_mib() - before < 10
    for one in slow:
        one.close()


def test_listeners_leave_room(caller: Caller) -> None:
    """The ninth browser is told to come again, and the page of metrics is served all the same."""
    cookie = caller.enter()
    listening = [caller.listen(cookie) for _ in range(8)]
    for one in listening:
        next(events(one))
    assert caller.ask("/ui/events", cookie=cookie)[0] == 503
    assert caller.ask("/metrics")[0] == 200
    for one in listening:
        one.close()
    wait_until(lambda: _is_told(caller, cookie), 10)


def _is_told(caller: Caller, cookie: str) -> bool:
    try:
        with caller.listen(cookie) as connected:
            return b"200 OK" in connected.recv(4096)
    except ConnectionError:  # turned away: those who left are not all seen to have gone
        return False


def test_a_thousand_connections(caller: Caller) -> None:
    """They are turned away at once, nothing is kept for them, and files are served meanwhile; then all is as before."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, max(soft, 2 * CALLERS)), hard))
    cookie, client = caller.enter(), caller.daemon.client()
    before = caller.daemon.rss_mib()
    callers: list[socket.socket] = []

    def call() -> None:
        callers.extend(socket.create_connection(caller.at, timeout=30) for _ in range(CALLERS))

    calling = threading.Thread(target=call)
    calling.start()
    slowest = 0.0
    while calling.is_alive():
        begun = time.monotonic()
        client.call(Measured((), MountCounters()))
        slowest = max(slowest, time.monotonic() - begun)
    calling.join()
    assert len(callers) == CALLERS
    assert slowest < CONNECTIONS_S_MAX
    assert caller.daemon.rss_mib() - before < 20
    for one in callers:
        one.close()
    wait_until(lambda: _is_told(caller, cookie), 10)
    assert caller.daemon.log().count("Traceback") == 0
