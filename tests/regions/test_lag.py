"""A target for the lag, what is said when it is missed, and changes that wait for it."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.mount.volume import wait_until
from tests.regions.sites import Site

pytestmark = pytest.mark.mount


def test_a_bounded_lag(sites: Callable[[str], Site]) -> None:
    """Changes go on while it is met, wait when it is missed, and go on when the other has caught up; all is logged."""
    home, away = sites("home"), sites("away")
    home.stop()
    (home.data / "dwd.toml").write_text("region_lag_target_s = 1\nregion_lag_bounded = true\n")
    home.serve()
    away.enter(home)
    here = home.mount()
    wait_until(lambda: home.rows()["away"].state == "active", "it follows", 60)
    wait_until(lambda: away.rows()["home"].round_trip_ms, "the link is measured", 60)
    home.wire.sever()
    (here / "within").mkdir()
    wait_until(lambda: "the target is 1 s" in home.log, "it is said to be missed", 60)
    assert home.rows()["away"].rpo_seconds > 1
    with ThreadPoolExecutor() as threads:
        beyond = threads.submit((here / "beyond").mkdir)
        with pytest.raises(TimeoutError):
            beyond.result(0.5)
        home.wire.mend()
        beyond.result()
    wait_until(
        lambda: any("over: " in line and "the target is" in line for line in home.log.splitlines()), "it is over", 60
    )
