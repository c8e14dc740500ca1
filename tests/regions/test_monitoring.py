"""Region metrics in a real Prometheus, and the dashboard in a browser."""

from pathlib import Path

import pytest

from tests.browser.chromium import open_browser
from tests.browser.page import login_url, violations, visit
from tests.cluster.prometheus import expressions, prometheus, series
from tests.mount.volume import durably, wait_until
from tests.regions.sites import Site

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def test_lag_appears_and_clears_in_metrics_and_the_dashboard(two: tuple[Site, Site], tmp_path: Path) -> None:
    """Every panel and rule about regions has data, and the page shows the unreplicated bytes."""
    primary, secondary = two
    primary_mount = primary.mount()
    wait_until(lambda: primary.rows()["away"].state == "active", "the secondary is active", 60)
    queries = expressions(of_regions=True)
    assert queries
    with prometheus([primary, secondary], tmp_path) as collector, open_browser(tmp_path / "profile") as browser:
        browser.emulate(1280, 900, "light")
        browser.open(login_url(primary.data))
        wait_until(lambda: all(series(collector, query) for query in queries), "every query returns data", 60)
        primary.wire.sever()
        durably(primary_mount / "file", bytes(3 << 20))
        wait_until(
            lambda: series(collector, "dwfs_geo_lag_bytes >= 3e6 and dwfs_geo_lag_seconds > 1"),
            "the lag is reported",
            60,
        )
        browser.wait(r"/away[^]*3(\.\d+)?\sMiB/.test(document.querySelector('#topology').innerText)", 30)
        browser.screenshot(tmp_path / "regions.png")
        visit(browser, "protection")
        assert "MiB" in browser.text("#regions")
        assert violations(browser) == []
        primary.wire.repair()
        wait_until(lambda: series(collector, "max(dwfs_geo_lag_bytes) == 0"), "the secondary has caught up", 60)
        assert browser.messages == []


def test_failed_requests_to_a_lost_region_are_counted_and_logged(two: tuple[Site, Site]) -> None:
    primary, secondary = two

    def failures() -> float:
        rows = secondary.request("metrics show")["series"]
        labels = {"task": "geo-gossip-send"}
        return sum(
            row["value"] for row in rows if (row["metric"], row["labels"]) == ("dwfs_task_failures_total", labels)
        )

    before = failures()
    primary.stop()
    wait_until(lambda: failures() > before, "a failure is counted")
    assert "task geo-gossip-send (region 1) failed" in secondary.log
