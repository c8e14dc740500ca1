"""The page of a node in a real browser: what a person sees of a volume in use, and of a brick that dies."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.browser.chromium import Browser
from tests.browser.page import LIVE, SEEN_S_MAX, address, load, violations
from tests.mount.volume import Volume, dwd

pytestmark = [pytest.mark.mount, pytest.mark.slow]

HOSTILE = "<img src=x onerror=alert(1)>"
STOPS_MAX = 20  # of Tab, to the charts
CLOSED = "document.querySelector('#closed')?.checkVisibility()"
SIZES = ((1280, 900), (390, 844))
SCHEMES = ("light", "dark")


@pytest.fixture
def volume(volumes: Callable[[], Volume]) -> Volume:
    """Six bricks; one, and where the volume is mounted, are called like markup."""
    made = volumes()
    names = [f"brick{number}" for number in range(5)]
    folders = [argument for name in (*names, HOSTILE) for argument in ("--brick", str(made.root / name))]
    dwd("serve", "--data", made.data, *folders, "--background")
    made.mount(at=f"mnt{HOSTILE}")
    return made


def legend(browser: Browser, figure: int, line: int) -> str:
    """The value beside a line's name."""
    return browser.text(f"#charts figure:nth-child({figure}) .legend li:nth-child({line}) .value")


def test_a_volume_in_use(volume: Volume, browser: Browser, tmp_path: Path) -> None:
    """Lines move under load, a brick that dies is there at once with what to do, and names are names."""
    first = address(volume.data)
    browser.open(first)
    browser.wait(LIVE)
    assert browser.value("location.hash") == ""  # the login is not in the history
    browser.wait("document.querySelector('#health-title').innerText === 'Healthy'", 60)  # disks of others may be slow
    with load(volume.path):
        browser.wait("/[1-9].* .iB.s/.test(document.querySelector('#charts figure .legend .value').innerText)", 30)
        drawn = "document.querySelector('#charts .line-0').getAttribute('d')"
        before = browser.value(drawn)
        browser.wait(f"{drawn} !== {json.dumps(before)} && {drawn}.includes('L')")
    assert legend(browser, 2, 1).endswith("/s")

    named = volume.path / HOSTILE
    named.mkdir()
    (named / HOSTILE).write_bytes(bytes(32 << 20))  # several segments
    volume.ask("heal set", "--rate", "100000")  # so it is still under way when the page is looked at
    volume.ask("protect", str(named), "Replica3")
    browser.wait(f"document.querySelector('#work').innerText.includes({json.dumps(f'Converting /{HOSTILE} to')})")

    (volume.root / "brick2").rename(volume.root / "gone")
    volume.announce("is missing")
    took = browser.wait("document.querySelector('#codes')?.innerText.includes('DWFS_BRICK_MISSING')")
    assert took < SEEN_S_MAX
    assert "dwd brick replace" in browser.text("#codes")
    assert f"{volume.root}/brick2) is missing" in browser.text("#codes")  # without a click
    assert browser.value("document.querySelectorAll('#bricks [data-level=error]').length") == 1

    assert f"/{HOSTILE}" in browser.text("#bricks")
    assert f"/mnt{HOSTILE}" in browser.text("#mounts")
    assert browser.value("document.querySelectorAll('img').length") == 0

    by_keyboard(browser)
    for width, height in SIZES:
        for scheme in SCHEMES:
            browser.look(width, height, scheme)
            assert violations(browser) == []
            assert browser.value("document.documentElement.scrollWidth") <= width
            assert browser.value("document.querySelector('#mounts td.wide').offsetWidth") > width / 2
            browser.picture(tmp_path / f"{width}-{scheme}.png")
    assert browser.said == []

    browser.open("about:blank")  # whoever comes back is still in, also by the address that was used
    browser.open(first)
    browser.wait(LIVE)


def by_keyboard(browser: Browser) -> None:
    """Everything can be reached: what is wrong, the span of the charts, their lines."""
    stops: list[str] = []
    while not stops or stops[-1] != "INPUT span":
        browser.key("Tab", 9)
        stops.append(browser.value("`${document.activeElement.tagName} ${document.activeElement.name ?? ''}`"))
        assert len(stops) < STOPS_MAX, stops
    assert "SUMMARY " in stops
    browser.key("ArrowRight", 39)
    assert browser.value("document.querySelector('input[name=span]:checked').value") == "3600"
    browser.key("Tab", 9)
    assert browser.value("document.activeElement.tagName") == "svg"
    browser.key("Home", 36)
    assert browser.text("#charts figure .when").startswith("at ")
    browser.key("Escape", 27)
    assert browser.text("#charts figure .when") == "now"


def test_nobody_is_in(volumes: Callable[[], Volume], browser: Browser) -> None:
    """Without a login, or with one that was used, the page says what to type and shows nothing; so after a restart."""
    volume = volumes()
    dwd("serve", "--data", volume.data, "--bricks", "1", "--background")
    page = address(volume.data).partition("#")[0]
    browser.open(page)
    browser.wait(CLOSED)
    assert "dwd ui" in browser.text("#closed")
    assert not browser.value("document.querySelector('#all').checkVisibility()")
    assert violations(browser) == []
    assert browser.said == []
    browser.open(f"{page}#{'x' * 43}")
    browser.wait("document.querySelector('#refused')?.checkVisibility()")
    browser.open(address(volume.data))  # pasted into the page that is there
    browser.wait(LIVE)
    volume.stop_daemon()
    browser.wait("document.querySelector('#live').innerText === 'node not responding'")
    dwd("serve", "--data", volume.data, "--background")
    browser.wait(CLOSED, 60)
