"""A target for the lag, what is said when it is missed, and changes that wait for it."""

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from dwd.model.limits import SEGMENT_BYTES_MAX
from tests.mount.volume import durably, wait_until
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
        lambda: any("resolved: " in line and "the target is" in line for line in home.log.splitlines()),
        "it is over",
        60,
    )


def test_what_a_whole_sync_has_to_bring_is_lag(sites: Callable[[str], Site]) -> None:
    """On both sides; it falls while the bytes cross a slow link, and is nothing at the end."""
    home, away = sites("home"), sites("away")
    size = 3 * SEGMENT_BYTES_MAX
    durably(home.mount() / "large", os.urandom(size))
    home.wire.rate = SEGMENT_BYTES_MAX // 2
    away.enter(home)
    seen: tuple[list[int], list[int]] = [], []

    def is_even() -> bool:
        rows = home.rows()["away"], away.rows()["home"]
        for row, figures in zip(rows, seen, strict=True):
            if (figures or row.lag_bytes) and figures[-1:] != [row.lag_bytes]:
                figures.append(row.lag_bytes)
        return {row.state for row in rows} == {"active"}

    wait_until(is_even, "all has crossed", 60)
    for figures in seen:
        assert figures == sorted(figures, reverse=True)
        assert (figures[:1], figures[-1:]) == ([size], [0])
        assert len(figures) > 2
