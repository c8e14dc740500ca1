"""Who may read the pages by which a node is watched, and in which format."""

from collections.abc import Sequence
from http import HTTPStatus

import pytest

from dwd.gateways.web.endpoints import MonitoringEndpoints
from dwd.gateways.web.http import HttpRequest, HttpResponse
from dwd.wire.metric import SECONDS_BOUNDS, Distribution, Label, Reading, counter, gauge, histogram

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


async def ask(path: str = "/metrics", *, local: bool = True, token: str | None = None, **headers: str) -> HttpResponse:
    """What somebody gets who asks for localhost, unless it is said otherwise."""
    page = await MonitoringEndpoints(readings, lambda: UNREADY, local, token).answer(
        HttpRequest(path, {"host": "localhost:1"} | headers)
    )
    assert isinstance(page, HttpResponse)
    return page


async def test_the_text_format() -> None:
    """Names, help, types, escaped labels, buckets that add up."""
    page = await ask()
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


async def test_openmetrics_when_it_is_asked_for() -> None:
    """By the Accept header, as Prometheus sends it."""
    page = await ask(accept="application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5")
    assert page.kind.startswith("application/openmetrics-text; version=1.0.0")
    assert page.body.endswith(b"# EOF\n")
    assert b"# UNIT dwfs_room_bytes bytes" in page.body


@pytest.mark.parametrize("host", ["localhost:9", "127.0.0.1", "127.0.0.2:9", "[::1]:9"])
async def test_names_of_this_machine(host: str) -> None:
    """All by which a program of this machine would ask."""
    assert (await ask(host=host)).status is HTTPStatus.OK


@pytest.mark.parametrize("host", ["example.org", "localhost.example.org", "127.0.0.1.example.org", ""])
async def test_a_name_that_is_not_of_this_machine(host: str) -> None:
    """A page of the web whose name leads to 127.0.0.1 reads nothing."""
    assert (await ask(host=host)).status is HTTPStatus.MISDIRECTED_REQUEST


async def test_beyond_the_loopback_it_takes_the_token() -> None:
    """Under any name, and with no other."""
    away = {"local": False, "token": TOKEN, "host": "node1:9"}
    assert (await ask(**away, authorization=f"Bearer {TOKEN}")).status is HTTPStatus.OK  # type: ignore[arg-type]
    for wrong in ("", "Bearer ", TOKEN, f"Bearer {TOKEN}x", f"Bearer {TOKEN[1:]}", "Bearer \xff"):
        page = await ask(**away, authorization=wrong)  # type: ignore[arg-type]
        assert (page.status, page.headers) == (HTTPStatus.UNAUTHORIZED, (("WWW-Authenticate", "Bearer"),))
        assert b"dwfs_" not in page.body


async def test_whether_it_is_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    """Said to anybody: with the reasons and 503 when it is not; that it lives is another question."""
    away = {"local": False, "token": TOKEN, "host": "node1:9"}
    page = await ask("/readyz", **away)  # type: ignore[arg-type]
    assert (page.status, page.body) == (HTTPStatus.OK, b"ready\n")
    monkeypatch.setitem(globals(), "UNREADY", ["no node leads", "it is stopping"])
    page = await ask("/readyz", **away)  # type: ignore[arg-type]
    assert (page.status, page.body) == (HTTPStatus.SERVICE_UNAVAILABLE, b"not ready: no node leads; it is stopping\n")
    assert (await ask("/healthz", **away)).status is HTTPStatus.OK  # type: ignore[arg-type]


async def test_other_paths() -> None:
    """There are none."""
    for path in ("/", "/metrics/", "/metricsx", "//metrics"):
        assert (await ask(path)).status is HTTPStatus.NOT_FOUND
