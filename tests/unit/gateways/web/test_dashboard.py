"""The page of a node: who gets what, and what no browser lets anybody else do with it."""

import json
from http import HTTPStatus

import pytest
import trio
import trio.testing

from dwd.gateways.web.dashboard import FILES, LISTENERS_MAX, WebUi
from dwd.gateways.web.http import HttpRequest, HttpResponse, HttpStreamingResponse
from dwd.gateways.web.logins import Logins
from dwd.wire.admin.overview import OverviewReport, Samples
from tests.unit.gateways.web.overviews import overview, samples

NAME = "dwfs-1"


class Told:
    """A node whose figures a test makes."""

    def __init__(self) -> None:
        self.samples = samples(3)
        self.since: list[float] = []

    def __call__(self, since: float) -> OverviewReport:
        self.since.append(since)
        new = [index for index, time in enumerate(self.samples.time) if time > since]
        columns = {name: [getattr(self.samples, name)[i] for i in new] for name in Samples.__struct_fields__}
        return overview(samples=columns)


@pytest.fixture
def told() -> Told:
    """Three samples."""
    return Told()


@pytest.fixture
def dashboard(told: Told) -> WebUi:
    """Nobody is in."""
    return WebUi(told, Logins(trio.current_time), NAME)


async def ask(dashboard: WebUi, path: str, **headers: str) -> HttpResponse:
    """A page that ends."""
    page = await dashboard.answer(HttpRequest(path, headers))
    assert isinstance(page, HttpResponse)
    return page


async def enter(dashboard: WebUi, **headers: str) -> str:
    """Let a browser in; its cookie."""
    login = {"x-dwfs-login": dashboard.logins.offer()}
    page = await ask(dashboard, "/ui/login", **login, **headers)
    assert page.status is HTTPStatus.OK
    return dict(page.headers)["Set-Cookie"].partition(";")[0]


@pytest.mark.parametrize("name", ["", *FILES])
async def test_the_files(dashboard: WebUi, name: str) -> None:
    """Each is in the package, and none has a script or a style within, or names another place."""
    page = await ask(dashboard, f"/ui/{name}")
    assert page.status is HTTPStatus.OK
    text = page.body.decode()
    assert "http://" not in text.replace("http://www.w3.org/2000/svg", "")
    assert "https://" not in text
    for within in (
        "innerHTML",
        "outerHTML",
        "insertAdjacent",
        "document.write",
        "eval(",
        "<style",
        " style=",
        " onclick",
    ):
        assert within not in text, within


@pytest.mark.parametrize(
    "path", ["/ui/../app.py", "/ui/%2e%2e/app.py", "/ui//etc/passwd", "/ui/page", "/ui/app.js/", "/ui/.."]
)
async def test_no_other_file(dashboard: WebUi, path: str) -> None:
    """Whatever is asked for."""
    assert (await ask(dashboard, path)).status is HTTPStatus.NOT_FOUND


@pytest.mark.parametrize("path", ["/ui", "/ui/", "/ui/app.js", "/ui/none", "/ui/session", "/ui/login", "/ui/events"])
async def test_every_answer_is_strict(dashboard: WebUi, path: str) -> None:
    """Also one that refuses."""
    headers = dict((await ask(dashboard, path)).headers)
    assert "default-src 'none'" in headers["Content-Security-Policy"]
    assert "unsafe" not in headers["Content-Security-Policy"]
    assert headers["X-Frame-Options"] == "DENY"
    assert headers["Referrer-Policy"] == "no-referrer"


async def test_a_login_works_once(dashboard: WebUi) -> None:
    """The cookie that it gives is out of reach of scripts and of other sites."""
    word = dashboard.logins.offer()
    page = await ask(dashboard, "/ui/login", **{"x-dwfs-login": word})
    cookie = dict(page.headers)["Set-Cookie"]
    assert cookie.startswith(f"{NAME}=")
    assert {"HttpOnly", "SameSite=Strict", "Path=/ui/"} <= {part.strip() for part in cookie.split(";")}
    again = await ask(dashboard, "/ui/login", **{"x-dwfs-login": word})
    assert again.status is HTTPStatus.FORBIDDEN
    assert "Set-Cookie" not in dict(again.headers)


@pytest.mark.parametrize("site", ["cross-site", "same-site"])
async def test_a_page_of_somebody_else(dashboard: WebUi, site: str) -> None:
    """Neither logs in nor reads, not even one of this machine: ports are one site to browsers."""
    word = dashboard.logins.offer()
    page = await ask(dashboard, "/ui/login", **{"x-dwfs-login": word, "sec-fetch-site": site})
    assert page.status is HTTPStatus.FORBIDDEN
    cookie = await enter(dashboard, **{"sec-fetch-site": "same-origin"})
    told = await ask(dashboard, "/ui/events", **{"cookie": cookie, "sec-fetch-site": site})
    assert told.status is HTTPStatus.UNAUTHORIZED


@pytest.mark.parametrize("wrong", ["", NAME, f"{NAME}=", f"{NAME}=x", "other={}", "; ;;=", f"{NAME}={{}}x"])
async def test_without_a_cookie_nothing_is_told(dashboard: WebUi, told: Told, wrong: str) -> None:
    """And nothing is looked at."""
    cookie = wrong.format((await enter(dashboard)).partition("=")[2])
    page = await ask(dashboard, "/ui/events", cookie=cookie)
    assert page.status is HTTPStatus.UNAUTHORIZED
    assert (await ask(dashboard, "/ui/session", cookie=cookie)).body == b'{"open":false}'
    assert told.since == []


async def test_a_session_is_open(dashboard: WebUi) -> None:
    """Among other cookies of the machine's ports."""
    cookie = f"a=b; {await enter(dashboard)}; {NAME}2=x"
    assert (await ask(dashboard, "/ui/session", cookie=cookie)).body == b'{"open":true}'


async def test_what_is_told(dashboard: WebUi, told: Told, autojump_clock: trio.testing.MockClock) -> None:
    """First everything, then what is new, each on one line, with the time of the last figures as its name."""
    flow = await dashboard.answer(HttpRequest("/ui/events", {"cookie": await enter(dashboard)}))
    assert isinstance(flow, HttpStreamingResponse)
    assert flow.kind == "text/event-stream"
    first = (await flow.part()).decode()
    name, data, *rest = first.split("\n")
    assert rest == ["", ""]
    assert len(json.loads(data.removeprefix("data: "))["samples"]["time"]) == 3
    begun = trio.current_time()
    second = (await flow.part()).decode()
    assert trio.current_time() - begun >= 1.0
    assert json.loads(second.split("\n")[1].removeprefix("data: "))["samples"]["time"] == []
    assert second.split("\n")[0] == name == f"id: {told.samples.time[-1]!r}"
    flow.ended()


@pytest.mark.parametrize(("named", "counts"), [("1e999", 1e999), ("-5", 0.0), ("x", 0.0), ("nan", 0.0), ("7.5", 7.5)])
async def test_a_browser_that_comes_again(dashboard: WebUi, told: Told, named: str, counts: float) -> None:
    """Names the last that it got; nonsense is nothing."""
    asked = HttpRequest("/ui/events", {"cookie": await enter(dashboard), "last-event-id": named})
    flow = await dashboard.answer(asked)
    assert isinstance(flow, HttpStreamingResponse)
    await flow.part()
    assert told.since == [counts]


async def test_listeners_are_bounded(dashboard: WebUi) -> None:
    """One too many is told to come again; when one leaves there is room."""
    asked = HttpRequest("/ui/events", {"cookie": await enter(dashboard)})
    flows = [await dashboard.answer(asked) for _ in range(LISTENERS_MAX)]
    assert all(isinstance(flow, HttpStreamingResponse) for flow in flows)
    assert (await ask(dashboard, "/ui/events", **asked.headers)).status is HTTPStatus.SERVICE_UNAVAILABLE
    last = flows.pop()
    assert isinstance(last, HttpStreamingResponse)
    last.ended()
    assert isinstance(await dashboard.answer(asked), HttpStreamingResponse)
