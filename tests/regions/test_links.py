"""The link between two regions: what crosses it is small where that pays, and no faster than somebody has said."""

import os
import time
from datetime import UTC, datetime, timedelta

import pytest

from dwd.model.limits import SEGMENT_BYTES_MAX
from tests.harness.sizes import size
from tests.mount.volume import durably, wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = pytest.mark.mount

MIB = 1 << 20


def seconds_until(site: Site, crossed: int) -> float:
    """Wait until so many bytes have crossed the wire of a region; when that was."""
    while site.wire.bytes < crossed:
        time.sleep(0.005)
    return time.monotonic()


def test_a_limit_is_held(two: tuple[Site, Site]) -> None:
    """Within five hundredths, whichever side has said it; text counts for the little that it is when it crosses."""
    home, away = two
    here, there = home.mount(), away.mount()
    away.ask("region limit", "home", "8")
    mib = size(16, 40)
    before = home.wire.bytes
    begun = time.monotonic()  # before the write, so that a late observer cannot shorten the interval
    (here / "noise").write_bytes(os.urandom(mib * MIB))
    took = seconds_until(home, before + mib * MIB) - begun
    assert took > 0.9 * mib / 8  # at 8 MiB/s, less an initial burst
    wait_until_same(here, there)
    before = home.wire.bytes
    (here / "text").write_bytes(b"much the same again and again\n" * (mib * MIB // 30))
    wait_until_same(here, there)
    assert home.wire.bytes - before < 2 * MIB


def test_a_copy_does_not_cross(two: tuple[Site, Site]) -> None:
    """Nor after a restart. A copy with one other byte costs one segment. What does cross waits for nothing else."""
    home, away = two
    here, there = home.mount(), away.mount()
    content = os.urandom(3 * SEGMENT_BYTES_MAX)

    def crossed_for(name: str, data: bytes) -> int:
        before = home.wire.bytes
        durably(here / name, data)
        wait_until_same(here, there)
        return home.wire.bytes - before

    assert crossed_for("first", content) > len(content)
    assert crossed_for("second", content) < MIB
    away.unmount()
    away.stop()
    away.serve()
    there = away.mount()
    assert SEGMENT_BYTES_MAX < crossed_for("third", content[:-1] + bytes([content[-1] ^ 1])) < SEGMENT_BYTES_MAX + MIB
    _segments_cross_side_by_side(home, away)
    _awaited_bytes_are_not_read_back(home, away)


def _segments_cross_side_by_side(home: Site, away: Site) -> None:
    """One behind the other, the last would come fifteen round trips after the first."""
    away.ask("region pause", "home")
    for number in range(16):
        durably(home.path / f"segment-{number}", os.urandom(MIB // 8))
    home.wire.delay_s = 0.15
    away.ask("region resume", "home")
    wait_until((away.path / "segment-0").exists, "the first is there")
    wait_until(lambda: (last := away.path / "segment-15").exists() and last.stat().st_size, "the last is there")
    home.wire.delay_s = 0.0
    wait_until_same(home.path, away.path)


def _awaited_bytes_are_not_read_back(home: Site, away: Site) -> None:
    """At level quorum they go along from memory."""
    home.ask("geo level", "/", "quorum")
    durably(home.path / "small", b"from now on several questions wait")
    before, content = home.values()["segments.reads"], os.urandom(MIB // 4)
    durably(home.path / "awaited", content)
    assert home.values()["segments.reads"] == before
    assert (away.path / "awaited").read_bytes() == content


def test_a_limit_has_its_hours(two: tuple[Site, Site]) -> None:
    """What was said last counts for them; a region shows what counts now."""
    home, away = two
    now = datetime.now(UTC)
    begins, ends = (f"{now + timedelta(hours=hours):%H:%M}" for hours in (-2, 2))
    home.ask("region limit", "away", "100")
    home.ask("region limit", "away", "0.5", "--from", ends, "--to", begins)
    row = home.rows()["away"]
    assert row.limit == 100 * MIB
    assert set(row.limits) >= {f"{begins} 100", f"{ends} 0.5"}
    home.ask("region limit", "away", "0")
    assert (home.rows()["away"].limit, home.rows()["away"].limits) == (0, ())
    for wrong in (("home", "1"), ("away", "0.1"), ("away", "-1"), ("away", "1", "--from", "25:00")):
        assert home.refusal("region limit", *wrong) == "refused"
    missing = home.ask("geo level", "/nothing", "strong", check=False)["error"]["message"]
    assert missing == "ENOENT '/nothing': no such file or directory in the volume"
    wait_until(lambda: away.rows()["home"].state == "active", "the link is as it was", 10)


def test_nothing_goes_to_a_region_that_is_paused(two: tuple[Site, Site]) -> None:
    """Not by the connection that it has, either."""
    home, away = two
    wait_until(lambda: home.rows()["away"].state == "active", "it follows", 30)
    home.ask("region pause", "away")
    home.ask("geo writes", "/", "forward")
    wait_until(lambda: "paused" in away.rows()["home"].problem, "it is told so", 30)
    assert not away.ask("geo ls")["realms"][0]["forwards"]
    home.ask("region resume", "away")
    wait_until(lambda: away.ask("geo ls")["realms"][0]["forwards"], "it goes on", 30)


def test_a_region_that_catches_up_shows_what_the_home_showed(two: tuple[Site, Site]) -> None:
    """Also a file that the home has replaced since, and whose bytes it would have collected."""
    home, away = two
    here, there = home.mount(), away.mount()
    away.ask("region pause", "home")
    first = os.urandom(MIB // 4)
    for name, content in (("file", first), ("long", os.urandom(8 * MIB)), ("file", os.urandom(MIB))):
        durably(here / "new", content)
        (here / "new").rename(here / name)
    wait_until(lambda: home.values()["orphans.reaped"], "the first has gone at home")
    time.sleep(2.5)  # the collector looks each second
    away.ask("region limit", "home", "2")
    away.ask("region resume", "home")
    wait_until((there / "file").exists, "the first is there")
    assert (there / "file").read_bytes() == first
    away.ask("region limit", "home", "0")
    wait_until_same(here, there)
    wait_until(lambda: not home.ask("status")["segments"]["dead"], "it is collected at home")


@pytest.mark.slow
def test_a_link_that_is_cut_one_way_is_shown(two: tuple[Site, Site]) -> None:
    """By the region that is reached and does not reach the other, after two probes; who resumes sends one at once."""
    home, away = two
    wait_until(lambda: home.rows()["away"].state == "active", "it follows", 60)
    home.wire.sever()
    for site, other in ((away, "home"), (home, "away")):
        site.ask("region pause", other)
        site.ask("region resume", other)
    wait_until(lambda: away.rows()["home"].one_way, "it is seen to be one way", 60)
    assert not home.rows()["away"].one_way


def test_a_removed_region_is_not_dialled(two: tuple[Site, Site]) -> None:
    """Whoever had its address next was called every two seconds, and logged that its certificate was not accepted."""
    home, away = two
    wait_until(lambda: home.rows()["away"].round_trip_ms, "there is a link", 60)
    home.ask("region remove", "away", "--force", "--yes")
    away.wire.sever()
    away.wire.mend()
    before = away.wire.bytes
    time.sleep(1.0)  # a line that breaks is dialled again within a tenth of that
    assert away.wire.bytes == before
