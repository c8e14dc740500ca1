"""A region that joins later, a home that is lost, and its return."""

from collections.abc import Callable

import pytest

from tests.harness.sizes import size
from tests.mount.volume import durably, wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = pytest.mark.mount

FILES = size(50, 1000)  # more than 40, so that d0/40 exists


def test_a_region_joins_later_and_another_takes_over(sites: Callable[[str], Site]) -> None:
    """Many files are there before it; then the home is lost, with something that it never shipped."""
    one, two = sites("one"), sites("two")
    here = one.mount()
    for number in range(FILES):
        folder = here / f"d{number % 40}"
        folder.mkdir(exist_ok=True)
        (folder / str(number)).write_bytes(b"%d" % number * (number % 900))
    two.enter(one)
    three = sites("three")
    three.enter(two)  # any region of a group lets one in
    there = two.mount()
    wait_until_same(here, there, 60)

    one.wire.sever()  # it goes on alone
    for path, content in (("d0/40", b"never shipped"), ("only-here", b"never shipped either")):
        durably(here / path, content)
    one.kill()
    report = two.ask("region promote", "two")
    assert [realm["home"] for realm in report["realms"]] == ["two"]
    assert "was not consulted" in report["warning"]
    (there / "new").write_bytes(b"of the new home")
    elsewhere = three.mount()
    wait_until_same(there, elsewhere, 60)

    one.serve()  # cut off still, so it takes itself for the home
    one.wire.mend()
    wait_until_same(there, here, 60)
    (kept,) = (one.data / "unshipped").glob("*/")
    found = {str(path.relative_to(kept)): path.read_bytes() for path in kept.rglob("*") if path.is_file()}
    assert found == {"d0/40": b"never shipped", "only-here": b"never shipped either"}
    (listed,) = one.ask("region ls")["unshipped"]
    assert listed == str(kept)
    assert "DWFS_REGION_UNSHIPPED" in {row["code"] for row in one.ask("health", check=False)["codes"]}
    (conflict,) = one.ask("conflict ls")["conflicts"]
    assert (conflict["kind"], conflict["region"], conflict["loser"]) == ("branch", "two", "one")
    assert one.ask("conflict show", conflict["id"])["branch"]["files"] == ["/only-here", "/d0/40"]
    assert one.ask("conflict resolve", conflict["id"], "--keep", "winner", "--yes")["removed"] == str(kept)
    assert not list((one.data / "unshipped").iterdir())
    for site in (one, two, three):
        assert site.ask("fsck")["findings_total"] == 0


def test_who_lacks_what_a_quorum_acknowledged_is_not_promoted(sites: Callable[[str], Site]) -> None:
    """It names the region that has it."""
    home, near, far = sites("home"), sites("near"), sites("far")
    for site in (near, far):
        site.enter(home)
    home.ask("geo level", "/", "quorum")
    here = home.mount()
    wait_until(lambda: far.ask("geo ls")["realms"][0]["level"] == "quorum", "it has heard of that", 30)
    wait_until(lambda: all(row.state == "active" for row in far.rows().values() if row.name != "far"), "all met", 30)
    far.stop()
    durably(here / "file", b"acknowledged")
    home.unmount()
    home.kill()
    far.serve()
    for dry in (("--dry-run",), ()):
        assert "region near has changes from home" in far.ask("region promote", *dry, check=False)["error"]["message"]
    assert far.ask("geo ls")["realms"][0]["home"] == "home"
    near.ask("region promote")
    there = far.mount()
    wait_until_same(near.mount(), there, 60)
    assert (there / "file").read_bytes() == b"acknowledged"


@pytest.mark.long
def test_an_outbox_that_does_not_reach_back(sites: Callable[[str], Site], two: tuple[Site, Site]) -> None:
    """A whole sync comes by itself: here of a region that was a home, and has dropped what all had by then."""
    home, away = two
    for site in (away, home):
        _wait_until_even(site)
        site.ask("region promote")
        _wait_until_even(site)
    late = sites("late")
    late.enter(home)
    wait_until(lambda: "full resync from region 2 is complete" in late.log, "it has had a whole sync", 60)
    _wait_until_even(late)


def _wait_until_even(site: Site) -> None:
    def is_even() -> bool:
        return all((row.state, row.lag_commands) == ("active", 0) for row in site.rows().values())

    wait_until(is_even, f"{site.name} is even with all", 60)
