"""Regions as a real Prometheus and a browser see them."""

from pathlib import Path

import pytest

from tests.browser.chromium import open_browser
from tests.browser.page import address, violations
from tests.cluster.prometheus import expressions, prometheus, series
from tests.mount.volume import durably, wait_until
from tests.regions.sites import Site

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def test_a_lag_is_seen_to_come_and_go(two: tuple[Site, Site], tmp_path: Path) -> None:
    """Every panel and rule about regions has data, and the page shows what has not crossed."""
    home, away = two
    here = home.mount()
    wait_until(lambda: home.rows()["away"].state == "active", "it follows", 60)
    asked = expressions(of_regions=True)
    assert asked
    with prometheus([home, away], tmp_path) as collector, open_browser(tmp_path / "profile") as browser:
        browser.look(1280, 900, "light")
        browser.open(address(home.data))
        wait_until(lambda: all(series(collector, one) for one in asked), "all have data", 60)
        home.wire.sever()
        durably(here / "file", bytes(3 << 20))
        wait_until(lambda: series(collector, "dwfs_geo_lag_bytes >= 3e6 and dwfs_geo_lag_seconds > 1"), "it lags", 60)
        browser.wait(r"/away[^]*3(\.\d+)?\sMiB/.test(document.querySelector('#regions').innerText)", 30)
        browser.picture(tmp_path / "regions.png")
        assert violations(browser) == []
        home.wire.mend()
        wait_until(lambda: series(collector, "max(dwfs_geo_lag_bytes) == 0"), "it has caught up", 60)
        assert browser.said == []
