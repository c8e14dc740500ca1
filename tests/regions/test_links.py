"""The link between two regions: compression, deduplication, bandwidth limits and pausing."""

import itertools
import os
import time
from datetime import UTC, datetime, timedelta

import pytest

from dwd.model.limits import SEGMENT_BYTES_MAX
from tests.harness.sizes import size
from tests.harness.time_limits import time_limit
from tests.mount.volume import durably, wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = [pytest.mark.mount]

MIB = 1 << 20


def wait_for_traffic(site: Site, total_bytes: int) -> float:
    """Wait until a region's wire has carried `total_bytes`, and return the monotonic time."""
    while site.wire.bytes < total_bytes:
        time.sleep(0.005)
    return time.monotonic()


def test_a_bandwidth_limit_is_enforced(two: tuple[Site, Site]) -> None:
    """The limit holds whichever side set it. Compressible data counts at its compressed size."""
    primary, secondary = two
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    secondary.request("region limit", "home", "8")
    mib = size(16, 40)
    before = primary.wire.bytes
    started = time.monotonic()  # before the write, so that a late observer cannot shorten the interval
    (primary_mount / "noise").write_bytes(os.urandom(mib * MIB))
    elapsed_s = wait_for_traffic(primary, before + mib * MIB) - started
    assert elapsed_s > 0.9 * mib / 8  # at 8 MiB/s, less an initial burst
    wait_until_same(primary_mount, secondary_mount)
    before = primary.wire.bytes
    (primary_mount / "text").write_bytes(b"much the same again and again\n" * (mib * MIB // 30))
    wait_until_same(primary_mount, secondary_mount)
    assert primary.wire.bytes - before < 2 * MIB


@pytest.mark.long
def test_duplicate_data_is_not_transferred_again(two: tuple[Site, Site]) -> None:
    """This also holds after a restart, and a copy that differs in one byte costs one segment.

    Data that must be transferred is not delayed by serial fetches or disk reads.
    """
    primary, secondary = two
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    content = os.urandom(3 * SEGMENT_BYTES_MAX)

    def bytes_transferred_for(name: str, data: bytes) -> int:
        before = primary.wire.bytes
        durably(primary_mount / name, data)
        wait_until_same(primary_mount, secondary_mount)
        return primary.wire.bytes - before

    assert bytes_transferred_for("first", content) > len(content)
    assert bytes_transferred_for("second", content) < MIB
    secondary.unmount()
    secondary.stop()
    secondary.serve()
    secondary_mount = secondary.mount()
    assert (
        SEGMENT_BYTES_MAX
        < bytes_transferred_for("third", content[:-1] + bytes([content[-1] ^ 1]))
        < SEGMENT_BYTES_MAX + MIB
    )
    _assert_a_backlog_crosses_a_slow_link(primary, secondary)
    _assert_quorum_writes_are_not_read_back(primary, secondary)


def _assert_a_backlog_crosses_a_slow_link(primary: Site, secondary: Site) -> None:
    secondary.request("region pause", "home")
    for number in range(16):
        durably(primary.path / f"segment-{number}", os.urandom(MIB // 8))
    primary.wire.delay_s = 0.15
    secondary.request("region resume", "home")
    wait_until((secondary.path / "segment-0").exists, "the first file is replicated")
    wait_until(
        lambda: (last := secondary.path / "segment-15").exists() and last.stat().st_size, "the last file is replicated"
    )
    primary.wire.delay_s = 0.0
    wait_until_same(primary.path, secondary.path)


def _assert_quorum_writes_are_not_read_back(primary: Site, secondary: Site) -> None:
    """At level quorum, the data is sent from memory along with the change."""
    primary.request("geo level", "/", "quorum")
    durably(primary.path / "small", b"from now on several questions wait")
    before, content = primary.values()["segments.reads"], os.urandom(MIB // 4)
    durably(primary.path / "awaited", content)
    assert primary.values()["segments.reads"] == before
    assert (secondary.path / "awaited").read_bytes() == content


@pytest.mark.long
def test_a_bandwidth_limit_can_apply_to_a_time_window(two: tuple[Site, Site]) -> None:
    """The latest setting for a window wins, and a region reports the limit currently in force."""
    primary, secondary = two
    now = datetime.now(UTC)
    begins, ends = (f"{now + timedelta(hours=hours):%H:%M}" for hours in (-2, 2))
    primary.request("region limit", "away", "100")
    primary.request("region limit", "away", "0.5", "--from", ends, "--to", begins)
    row = primary.rows()["away"]
    assert row.limit == 100 * MIB
    assert set(row.limits) >= {f"{begins} 100", f"{ends} 0.5"}
    primary.request("region limit", "away", "0")
    assert (primary.rows()["away"].limit, primary.rows()["away"].limits) == (0, ())
    for arguments in (("home", "1"), ("away", "0.1"), ("away", "-1"), ("away", "1", "--from", "25:00")):
        assert primary.refusal("region limit", *arguments) == "refused"
    missing = primary.request("geo level", "/nothing", "strong", check=False)["error"]["message"]
    assert missing == "ENOENT '/nothing': no such file or directory in the volume"
    wait_until(lambda: secondary.rows()["home"].state == "active", "the link is still active", time_limit(10))


@pytest.mark.long
def test_nothing_is_replicated_to_a_paused_region(two: tuple[Site, Site]) -> None:
    """This includes its existing connection."""
    primary, secondary = two
    wait_until(lambda: primary.rows()["away"].state == "active", "the secondary is active", 30)
    primary.request("region pause", "away")
    primary.request("geo writes", "/", "forward")
    wait_until(lambda: "paused" in secondary.rows()["home"].problem, "the secondary reports the pause", 30)
    assert not secondary.request("geo ls")["realms"][0]["forwards"]
    primary.request("region resume", "away")
    wait_until(lambda: secondary.request("geo ls")["realms"][0]["forwards"], "replication resumes", 30)


@pytest.mark.long
def test_a_lagging_region_shows_only_states_that_the_primary_had(two: tuple[Site, Site]) -> None:
    """This includes a file that the primary has since replaced, and whose data it would otherwise have collected."""
    primary, secondary = two
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    numbers = itertools.count()

    def shows_the_first_version():
        """Segments are fetched concurrently, so both versions arrive together if the long file is sent first."""
        file, reaped = f"file{next(numbers)}", primary.values()["orphans.reaped"]
        secondary.request("region pause", "home")
        first, last = os.urandom(MIB // 4), os.urandom(MIB)
        for name, content in ((file, first), (f"{file}-long", os.urandom(8 * MIB)), (file, last)):
            durably(primary_mount / "new", content)
            (primary_mount / "new").rename(primary_mount / name)
        wait_until(lambda: primary.values()["orphans.reaped"] > reaped, "the primary has reaped the first version")
        time.sleep(2.5)  # the collector runs every second
        secondary.request("region limit", "home", "2")
        secondary.request("region resume", "home")
        wait_until((secondary_mount / file).exists, "a version is replicated")
        shown = (secondary_mount / file).read_bytes()
        assert shown in {first, last}
        secondary.request("region limit", "home", "0")
        wait_until_same(primary_mount, secondary_mount)
        return shown == first

    wait_until(shows_the_first_version, "the secondary shows the replaced version", 60)
    wait_until(lambda: not primary.request("status")["segments"]["dead"], "the primary has collected the dead segments")


@pytest.mark.long
@pytest.mark.slow
def test_an_asymmetric_link_failure_is_reported(two: tuple[Site, Site]) -> None:
    """The region that is reachable but cannot reach its peer reports it after two probes.

    Resuming a link sends a probe immediately.
    """
    primary, secondary = two
    wait_until(lambda: primary.rows()["away"].state == "active", "the secondary is active", 60)
    primary.wire.sever()
    for site, other in ((secondary, "home"), (primary, "away")):
        site.request("region pause", other)
        site.request("region resume", other)
    wait_until(lambda: secondary.rows()["home"].one_way, "the link is reported as one-way", 60)
    assert not primary.rows()["away"].one_way


@pytest.mark.long
def test_a_removed_region_is_not_dialled(two: tuple[Site, Site]) -> None:
    """Regression: the next owner of its address was dialed every two seconds and logged certificate errors."""
    primary, secondary = two
    wait_until(lambda: primary.rows()["away"].round_trip_ms, "the link is up", 60)
    primary.request("region remove", "away", "--force", "--yes")
    secondary.wire.sever()
    secondary.wire.repair()
    before = secondary.wire.bytes
    time.sleep(1.0)  # a broken connection is redialed within a tenth of this time
    assert secondary.wire.bytes == before
