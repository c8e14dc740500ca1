"""The web UI and overview of a real daemon: their content, and their handling of misbehaving clients."""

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
from tests.harness.time_limits import HANG_S, time_limit
from tests.integration.conftest import MakeDaemon
from tests.integration.daemon import Daemon, dwd, wait_until

HOSTILE = "<img src=x onerror=alert(1)>\x1b[2J"
ESCAPED = "<img src=x onerror=alert(1)>\\x1b[2J"
CONNECTIONS = 1000
CONNECTIONS_S_MAX = 4.0


class UiClient:
    """An HTTP client of the daemon's web UI."""

    def __init__(self, daemon: Daemon) -> None:
        self.daemon = daemon
        wait_until(self._is_served)
        parts = urlsplit(self.page)
        assert parts.hostname == "127.0.0.1"
        assert parts.port is not None
        self.at = parts.hostname, parts.port

    def _is_served(self) -> bool:
        """The HTTP port opens shortly after the daemon starts serving files."""
        self.page = str(json.loads(dwd("status", "--data", self.daemon.data, "--json").out)["ui"])
        return bool(self.page)

    def request(self, path: str, method: str = "GET", **headers: str) -> tuple[int, bytes, http.client.HTTPMessage]:
        """Return the status, body and headers. Underscores in header names become hyphens."""
        connection = http.client.HTTPConnection(*self.at, timeout=HANG_S)
        with contextlib.closing(connection):
            connection.request(method, path, headers={name.replace("_", "-"): text for name, text in headers.items()})
            response = connection.getresponse()
            return response.status, response.read(), response.headers

    def word(self) -> str:
        """Return a new one-time login token."""
        address = str(json.loads(dwd("ui", "--data", self.daemon.data, "--json").out)["address"])
        page, _, token = address.partition("#")
        assert page == self.page
        return token

    def enter(self) -> str:
        """Log in, and return the session cookie."""
        status, _, headers = self.request("/ui/login", "POST", x_dwfs_login=self.word())
        assert status == 200
        return headers["Set-Cookie"].partition(";")[0]

    def listen(self, cookie: str) -> socket.socket:
        """Open the event stream without reading from it."""
        connected = socket.create_connection(self.at, timeout=10)
        connected.sendall(f"GET /ui/events HTTP/1.1\r\nHost: localhost\r\nCookie: {cookie}\r\n\r\n".encode())
        return connected


@pytest.fixture
def ui_client(daemon: Daemon) -> UiClient:
    """A web UI client of a daemon with six bricks."""
    return UiClient(daemon)


def events(connected: socket.socket) -> Iterator[dict[str, object]]:
    """Yield server-sent events as they arrive."""
    received = b""
    while True:
        while (found := re.search(rb"data: (.*)\n\n", received)) is None:
            chunk = connected.recv(1 << 16)
            assert chunk, "the event stream ended"
            received += chunk
        received = received[found.end() :]
        yield json.loads(found[1])


def test_the_overview_matches_status(daemon: Daemon) -> None:
    """It also shows the metrics that a mount has reported."""
    client = daemon.client()
    counts = (0, 1000, *(0,) * (len(SECONDS_BOUNDS) - 1))
    client.call(Measured((OperationTimes("read", counts, 0.1, 0),), MountCounters(read_bytes=1 << 20)))

    def top() -> dict[str, object]:
        return dict(json.loads(dwd("top", "--data", daemon.data, "--json").out))

    wait_until(lambda: any(top()["samples"]["read"]), time_limit(20))  # type: ignore[index]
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


@pytest.mark.long
def test_hostile_names_are_escaped_in_the_ui_and_in_top(make_daemon: MakeDaemon) -> None:
    """The brick's name contains markup and a terminal escape sequence."""
    made = make_daemon()
    directory = made.data.parent / HOSTILE
    daemon = make_daemon("--brick", str(directory), data=made.data).start()
    ui_client = UiClient(daemon)
    with ui_client.listen(ui_client.enter()) as connected:
        first = next(events(connected))
    assert first["bricks"][0]["path"].endswith(ESCAPED)  # type: ignore[index]
    assert "\x1b" not in dwd("top", "--once", "--data", daemon.data).out


def test_a_login_token_can_be_used_only_once(ui_client: UiClient) -> None:
    """The token must be sent in a header of a POST request. Without a valid session no data is returned."""
    token = ui_client.word()
    assert ui_client.request("/ui/login", "GET", x_dwfs_login=token)[0] == 405
    assert ui_client.request("/ui/login", "POST")[0] == 403
    status, _, headers = ui_client.request("/ui/login", "POST", x_dwfs_login=token)
    assert status == 200
    assert ui_client.request("/ui/login", "POST", x_dwfs_login=token)[0] == 403
    cookie = headers["Set-Cookie"].partition(";")[0]
    for wrong in ("", cookie[:-1], cookie.partition("=")[0] + "="):
        status, body, _ = ui_client.request("/ui/events", cookie=wrong)
        assert status == 401
        assert b"bricks" not in body
    with ui_client.listen(cookie) as connected:
        assert next(events(connected))["health"] == "ok"
    again = UiClient(ui_client.daemon.restart())
    assert again.page == ui_client.page
    assert again.request("/ui/events", cookie=cookie)[0] == 401


@pytest.mark.long
@pytest.mark.parametrize("path", ["/ui/", "/ui/events", "/ui/session", "/ui/app.js", "/metrics"])
def test_dns_rebinding_is_rejected(ui_client: UiClient, path: str) -> None:
    """A request with a foreign Host header is refused even with a valid cookie."""
    status, body, headers = ui_client.request(path, host="evil.example", cookie=ui_client.enter())
    assert status == 421
    assert b"dwfs" not in body
    assert "Access-Control-Allow-Origin" not in headers


@pytest.mark.long
def test_the_ui_is_disabled_together_with_metrics(make_daemon: MakeDaemon) -> None:
    daemon = make_daemon("--bricks", "1", "--metrics-listen", "off").start()
    assert json.loads(dwd("status", "--data", daemon.data, "--json").out)["ui"] == ""
    refused = dwd("ui", "--data", daemon.data, "--json")
    assert refused.error["code"] == "not-served"
    assert refused.code == 3


@pytest.mark.long
def test_a_slow_event_reader_costs_no_memory_and_blocks_no_others(ui_client: UiClient) -> None:
    cookie = ui_client.enter()
    slow = [ui_client.listen(cookie) for _ in range(4)]
    for connection in slow:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    with ui_client.listen(cookie) as connected:
        stream = events(connected)
        next(stream)
        before = ui_client.daemon.rss_mib()
        for _ in range(6):
            next(stream)
    assert ui_client.daemon.rss_mib() - before < 10
    for connection in slow:
        connection.close()


@pytest.mark.long
def test_event_streams_are_limited_and_metrics_stay_available(ui_client: UiClient) -> None:
    """The ninth stream gets status 503."""
    cookie = ui_client.enter()
    listening = [ui_client.listen(cookie) for _ in range(8)]
    for connection in listening:
        next(events(connection))
    assert ui_client.request("/ui/events", cookie=cookie)[0] == 503
    assert ui_client.request("/metrics")[0] == 200
    for connection in listening:
        connection.close()
    wait_until(lambda: _can_subscribe(ui_client, cookie), HANG_S)


def _can_subscribe(ui_client: UiClient, cookie: str) -> bool:
    try:
        with ui_client.listen(cookie) as connected:
            return b"200 OK" in connected.recv(4096)
    except ConnectionError:  # rejected: the daemon has not noticed every disconnect yet
        return False


@pytest.mark.long
def test_a_connection_flood_is_rejected_while_mounts_are_served(ui_client: UiClient) -> None:
    """The rejected connections use no memory, and the UI works again afterward."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, max(soft, 2 * CONNECTIONS)), hard))
    cookie, client = ui_client.enter(), ui_client.daemon.client()
    before = ui_client.daemon.rss_mib()
    connections: list[socket.socket] = []

    def connect_all() -> None:
        connections.extend(socket.create_connection(ui_client.at, timeout=30) for _ in range(CONNECTIONS))

    connector = threading.Thread(target=connect_all)
    connector.start()
    slowest = 0.0
    while connector.is_alive():
        started = time.monotonic()
        client.call(Measured((), MountCounters()))
        slowest = max(slowest, time.monotonic() - started)
    connector.join()
    assert len(connections) == CONNECTIONS
    assert slowest < time_limit(CONNECTIONS_S_MAX)
    assert ui_client.daemon.rss_mib() - before < 20
    for connection in connections:
        connection.close()
    wait_until(lambda: _can_subscribe(ui_client, cookie), HANG_S)
    assert ui_client.daemon.log().count("Traceback") == 0
