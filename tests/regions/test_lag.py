"""The replication lag target: reporting when it is missed, and blocking writes when lag is bounded."""

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from dwd.model.limits import SEGMENT_BYTES_MAX
from tests.mount.volume import durably, wait_until
from tests.regions.sites import Site

pytestmark = pytest.mark.mount


def test_bounded_lag_blocks_changes_until_the_secondary_catches_up(sites: Callable[[str], Site]) -> None:
    """Changes proceed while the target is met. Both the missed target and the recovery are logged."""
    primary, secondary = sites("home"), sites("away")
    primary.stop()
    (primary.data / "dwd.toml").write_text("region_lag_target_s = 1\nregion_lag_bounded = true\n")
    primary.serve()
    secondary.enter(primary)
    primary_mount = primary.mount()
    wait_until(lambda: primary.rows()["away"].state == "active", "the secondary is active", 60)
    wait_until(lambda: secondary.rows()["home"].round_trip_ms, "the link is measured", 60)
    primary.wire.sever()
    (primary_mount / "within").mkdir()
    wait_until(lambda: "the target is 1 s" in primary.log, "the missed target is logged", 60)
    assert primary.rows()["away"].rpo_seconds > 1
    with ThreadPoolExecutor() as threads:
        beyond = threads.submit((primary_mount / "beyond").mkdir)
        with pytest.raises(TimeoutError):
            beyond.result(0.5)
        primary.wire.repair()
        beyond.result()
    wait_until(
        lambda: any("no longer reported" in line and "the target is" in line for line in primary.log.splitlines()),
        "the recovery is logged",
        60,
    )


@pytest.mark.long
def test_data_pending_in_a_full_resync_counts_as_lag(sites: Callable[[str], Site]) -> None:
    """Both regions report it. It falls as the data crosses a slow link, and ends at zero."""
    primary, secondary = sites("home"), sites("away")
    size = 3 * SEGMENT_BYTES_MAX
    durably(primary.mount() / "large", os.urandom(size))
    primary.wire.rate = SEGMENT_BYTES_MAX // 2
    secondary.enter(primary)
    seen: tuple[list[int], list[int]] = [], []

    def is_in_sync() -> bool:
        rows = primary.rows()["away"], secondary.rows()["home"]
        for row, lag_samples in zip(rows, seen, strict=True):
            if (lag_samples or row.lag_bytes) and lag_samples[-1:] != [row.lag_bytes]:
                lag_samples.append(row.lag_bytes)
        return {row.state for row in rows} == {"active"}

    wait_until(is_in_sync, "replication has caught up", 60)
    for lag_samples in seen:
        assert lag_samples == sorted(lag_samples, reverse=True)
        assert (lag_samples[:1], lag_samples[-1:]) == ([size], [0])
        assert len(lag_samples) > 2
