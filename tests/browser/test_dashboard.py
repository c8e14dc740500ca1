"""A node's dashboard in a real browser: a volume under load, a brick failure, and logins."""

import json
from collections.abc import Callable

import pytest

from tests.browser.chromium import Browser
from tests.browser.page import DETECTION_S_MAX, LIVE, load, login_url, violations, visit
from tests.harness.time_limits import time_limit
from tests.mount.volume import Volume, dwd

pytestmark = [pytest.mark.mount, pytest.mark.slow]

HOSTILE = "<img src=x onerror=alert(1)>"
TAB_STOPS_MAX = 20  # before the charts have the focus
LOGGED_OUT = "document.querySelector('#closed')?.checkVisibility()"


@pytest.fixture
def volume(volumes: Callable[[], Volume]) -> Volume:
    """A volume with six bricks. The names of one brick and of the mount point contain HTML markup."""
    made = volumes()
    names = [f"brick{number}" for number in range(5)]
    directories = [argument for name in (*names, HOSTILE) for argument in ("--brick", str(made.root / name))]
    dwd("serve", "--data", made.data, *directories, "--background")
    made.mount(at=f"mnt{HOSTILE}")
    return made


def legend(browser: Browser, figure: int, line: int) -> str:
    """Return the value that a chart's legend shows for a line."""
    return browser.text(f"#charts figure:nth-child({figure}) .legend li:nth-child({line}) .value")


def test_the_dashboard_shows_load_and_a_failed_brick_and_escapes_names(volume: Volume, browser: Browser) -> None:
    """Also checks the remedy, keyboard navigation, and that the overview fits one screen."""
    url = login_url(volume.data)
    browser.open(url)
    browser.wait(LIVE)
    assert browser.value("location.hash") == ""  # the login token is not in the history
    # other users of the machine may slow the disks
    browser.wait("document.querySelector('#health-title').innerText === 'Healthy'", 60)
    with load(volume.path):
        browser.wait("/[1-9].* .iB.s/.test(document.querySelector('#charts figure .legend .value').innerText)", 30)
        line_path = "document.querySelector('#charts .line-0').getAttribute('d')"
        before = browser.value(line_path)
        browser.wait(f"{line_path} !== {json.dumps(before)} && {line_path}.includes('L')")
    assert legend(browser, 2, 1).endswith("/s")

    visit(browser, "storage")
    directory = volume.path / HOSTILE
    directory.mkdir()
    (directory / HOSTILE).write_bytes(bytes(32 << 20))  # several segments
    volume.request("heal set", "--rate", "100000")  # so that the conversion is still running when the page is checked
    volume.request("protect", str(directory), "Replica3")
    browser.wait(f"document.querySelector('#work').innerText.includes({json.dumps(f'Converting /{HOSTILE} to')})")

    visit(browser, "alerts")
    (volume.root / "brick2").rename(volume.root / "gone")
    volume.announce("is missing")
    took = browser.wait("document.querySelector('#codes')?.innerText.includes('DWFS_BRICK_MISSING')")
    assert took < time_limit(DETECTION_S_MAX)
    assert "dwd brick replace" in browser.text("#codes")
    assert f"{volume.root}/brick2) is missing" in browser.text("#codes")  # without a click
    visit(browser, "storage")
    assert browser.value("document.querySelectorAll('#bricks .chip[data-level=error]').length") == 1

    assert f"/{HOSTILE}" in browser.text("#bricks")
    visit(browser, "access")
    assert f"/mnt{HOSTILE}" in browser.text("#mounts")
    assert browser.value("document.querySelectorAll('img').length") == 0

    check_keyboard_navigation(browser)
    check_overview(browser)
    assert browser.messages == []

    browser.open("about:blank")  # the session survives, even when the used login URL is reopened
    browser.open(url)
    browser.wait(LIVE)


def check_overview(browser: Browser) -> None:
    """Check that the overview fits a small screen and marks the failed brick."""
    visit(browser, "overview")
    browser.emulate(1280, 720, "dark")
    assert browser.value("document.documentElement.scrollHeight") <= 720
    assert browser.text("#topology .brick[data-level=error]") == "3!"
    assert violations(browser) == []


def check_keyboard_navigation(browser: Browser) -> None:
    """Check that the chart time span and the charts are reachable by keyboard."""
    visit(browser, "performance")
    stops: list[str] = []
    while not stops or stops[-1] != "INPUT span":
        browser.key("Tab", 9)
        stops.append(browser.value("`${document.activeElement.tagName} ${document.activeElement.name ?? ''}`"))
        assert len(stops) < TAB_STOPS_MAX, stops
    browser.key("ArrowRight", 39)
    assert browser.value("document.querySelector('input[name=span]:checked').value") == "3600"
    browser.key("Tab", 9)
    assert browser.value("document.activeElement.tagName") == "svg"
    browser.key("Home", 36)
    assert browser.text("#history figure .when").startswith("at ")
    browser.key("Escape", 27)
    assert browser.text("#history figure .when") == "now"


@pytest.mark.long
def test_the_dashboard_shows_nothing_without_a_valid_login(volumes: Callable[[], Volume], browser: Browser) -> None:
    """The page names the login command instead. A daemon restart ends the session."""
    volume = volumes()
    dwd("serve", "--data", volume.data, "--bricks", "1", "--background")
    page = login_url(volume.data).partition("#")[0]
    browser.open(page)
    browser.wait(LOGGED_OUT)
    assert "dwd ui" in browser.text("#closed")
    assert not browser.value("document.querySelector('#all').checkVisibility()")
    assert violations(browser) == []
    assert browser.messages == []
    browser.open(f"{page}#{'x' * 43}")
    browser.wait("document.querySelector('#refused')?.checkVisibility()")
    browser.open(login_url(volume.data))  # changes only the fragment of the open page
    browser.wait(LIVE)
    volume.stop_daemon()
    browser.wait("document.querySelector('#live').innerText === 'node not responding'")
    dwd("serve", "--data", volume.data, "--background")
    browser.wait(LOGGED_OUT, 60)
