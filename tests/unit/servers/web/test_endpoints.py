"""Access control and formats of a node's monitoring endpoints."""

from collections.abc import Sequence
from http import HTTPStatus

import pytest

from dwd.servers.web.endpoints import MonitoringEndpoints
from dwd.servers.web.http import HttpRequest, HttpResponse
from dwd.wire.metric import SECONDS_BOUNDS, Distribution, Label, Reading, counter, gauge, histogram
from tests.unit.fixtures.lone_hooks import ANY_LOGIN, proceed

TOKEN = "t" * 40
UNREADY: list[str] = []
READINGS = (
    Reading(counter("dwfs_reads_total", "Reads.", Label("mount", most=3)), {('/a "b"\n\\',): 5}),
    Reading(gauge("dwfs_room_bytes", "Room."), {(): 7}),
    Reading(
        histogram("dwfs_read_seconds", "How long."),
        {(): Distribution((1, 2, *(0,) * (len(SECONDS_BOUNDS) - 2), 4), 99.5)},
    ),
)


def readings() -> Sequence[Reading]:
    """A counter, a gauge and a histogram."""
    return READINGS


async def get(path: str = "/metrics", *, local: bool = True, token: str | None = None, **headers: str) -> HttpResponse:
    """Request a page, with localhost as the default Host header."""
    page = await MonitoringEndpoints(
        readings, lambda: UNREADY, local, token, dashboard=None, logins=ANY_LOGIN, before_scrape=proceed
    ).handle(HttpRequest(path, {"host": "localhost:1"} | headers))
    assert isinstance(page, HttpResponse)
    return page


async def test_metrics_use_the_prometheus_text_format() -> None:
    """Covers names, help, types, label escaping and cumulative buckets."""
    page = await get()
    assert page.status is HTTPStatus.OK
    assert page.kind.startswith("text/plain; version=0.0.4")
    lines = page.body.decode().splitlines()
    assert "# TYPE dwfs_reads_total counter" in lines
    assert 'dwfs_reads_total{mount="/a \\"b\\"\\n\\\\"} 5.0' in lines
    assert "dwfs_room_bytes 7.0" in lines
    assert 'dwfs_read_seconds_bucket{le="5e-05"} 1.0' in lines
    assert 'dwfs_read_seconds_bucket{le="10.0"} 3.0' in lines
    assert 'dwfs_read_seconds_bucket{le="+Inf"} 7.0' in lines
    assert {"dwfs_read_seconds_count 7.0", "dwfs_read_seconds_sum 99.5"} <= set(lines)
    assert any(line.startswith("process_cpu_seconds_total") for line in lines)
    assert not any("_created" in line for line in lines)


async def test_openmetrics_is_served_when_the_accept_header_requests_it() -> None:
    """The header is the one that Prometheus sends."""
    page = await get(accept="application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5")
    assert page.kind.startswith("application/openmetrics-text; version=1.0.0")
    assert page.body.endswith(b"# EOF\n")
    assert b"# UNIT dwfs_room_bytes bytes" in page.body


@pytest.mark.parametrize("host", ["localhost:9", "127.0.0.1", "127.0.0.2:9", "[::1]:9"])
async def test_loopback_host_headers_are_accepted(host: str) -> None:
    assert (await get(host=host)).status is HTTPStatus.OK


@pytest.mark.parametrize("host", ["example.org", "localhost.example.org", "127.0.0.1.example.org", ""])
async def test_other_host_headers_are_refused_on_loopback(host: str) -> None:
    """This prevents DNS rebinding: a web page whose name resolves to 127.0.0.1 can read nothing."""
    assert (await get(host=host)).status is HTTPStatus.MISDIRECTED_REQUEST


async def test_a_non_loopback_listener_requires_the_bearer_token() -> None:
    """Any host name is accepted, but only the exact token."""
    remote = {"local": False, "token": TOKEN, "host": "node1:9"}
    assert (await get(**remote, authorization=f"Bearer {TOKEN}")).status is HTTPStatus.OK  # type: ignore[arg-type]
    for wrong in ("", "Bearer ", TOKEN, f"Bearer {TOKEN}x", f"Bearer {TOKEN[1:]}", "Bearer \xff"):
        page = await get(**remote, authorization=wrong)  # type: ignore[arg-type]
        assert (page.status, page.headers) == (HTTPStatus.UNAUTHORIZED, (("WWW-Authenticate", "Bearer"),))
        assert b"dwfs_" not in page.body


async def test_readiness_and_liveness_need_no_token(monkeypatch: pytest.MonkeyPatch) -> None:
    """An unready node returns 503 with the reasons from /readyz, and still 200 from /healthz."""
    remote = {"local": False, "token": TOKEN, "host": "node1:9"}
    page = await get("/readyz", **remote)  # type: ignore[arg-type]
    assert (page.status, page.body) == (HTTPStatus.OK, b"ready\n")
    monkeypatch.setitem(globals(), "UNREADY", ["no node leads", "it is stopping"])
    page = await get("/readyz", **remote)  # type: ignore[arg-type]
    assert (page.status, page.body) == (HTTPStatus.SERVICE_UNAVAILABLE, b"not ready: no node leads; it is stopping\n")
    assert (await get("/healthz", **remote)).status is HTTPStatus.OK  # type: ignore[arg-type]


async def test_unknown_paths_are_not_found() -> None:
    for path in ("/", "/metrics/", "/metricsx", "//metrics"):
        assert (await get(path)).status is HTTPStatus.NOT_FOUND
