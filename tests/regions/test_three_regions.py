"""Three regions: joining late, losing the primary, and its return."""

from collections.abc import Callable

import pytest

from tests.harness.sizes import size
from tests.mount.volume import durably, wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = pytest.mark.mount

FILES = size(50, 1000)  # more than 40, so that d0/40 exists


def test_a_late_region_joins_and_a_lost_primary_keeps_its_unshipped_changes(sites: Callable[[str], Site]) -> None:
    """Many files exist before the regions join. The primary is then lost with changes that it never shipped."""
    first, second = sites("one"), sites("two")
    first_mount = first.mount("-o", "noatime")  # a late access time is an unshipped change too
    for number in range(FILES):
        directory = first_mount / f"d{number % 40}"
        directory.mkdir(exist_ok=True)
        (directory / str(number)).write_bytes(b"%d" % number * (number % 900))
    second.enter(first)
    third = sites("three")
    third.enter(second)  # any region of a group can admit a new one
    second_mount = second.mount()
    wait_until_same(first_mount, second_mount, 60)

    first.wire.sever()  # it keeps accepting writes while isolated
    for path, content in (("d0/40", b"never shipped"), ("only-here", b"never shipped either")):
        durably(first_mount / path, content)
    first.kill()
    report = second.request("region promote", "two")
    assert [realm["home"] for realm in report["realms"]] == ["two"]
    assert "was not consulted" in report["warning"]
    (second_mount / "new").write_bytes(b"of the new home")
    third_mount = third.mount()
    wait_until_same(second_mount, third_mount, 60)

    first.serve()  # still isolated, so it believes that it is the primary
    first.wire.repair()
    wait_until_same(second_mount, first_mount, 60)
    (kept,) = (first.data / "unshipped").glob("*/")
    found = {str(path.relative_to(kept)): path.read_bytes() for path in kept.rglob("*") if path.is_file()}
    assert found == {"d0/40": b"never shipped", "only-here": b"never shipped either"}
    (listed,) = first.request("region ls")["unshipped"]
    assert listed == str(kept)
    assert "DWFS_REGION_UNSHIPPED" in {row["code"] for row in first.request("health", check=False)["codes"]}
    (conflict,) = first.request("conflict ls")["conflicts"]
    assert (conflict["kind"], conflict["region"], conflict["loser"]) == ("branch", "two", "one")
    assert first.request("conflict show", conflict["id"])["branch"]["files"] == ["/only-here", "/d0/40"]
    assert first.request("conflict resolve", conflict["id"], "--keep", "winner", "--yes")["removed"] == str(kept)
    assert not list((first.data / "unshipped").iterdir())
    for site in (first, second, third):
        assert site.request("fsck")["findings_total"] == 0


@pytest.mark.long
def test_a_region_without_a_quorum_acknowledged_change_is_not_promoted(sites: Callable[[str], Site]) -> None:
    """The error names the region that has the change."""
    primary, near, far = sites("home"), sites("near"), sites("far")
    for site in (near, far):
        site.enter(primary)
    primary.request("geo level", "/", "quorum")
    primary_mount = primary.mount()
    wait_until(lambda: far.request("geo ls")["realms"][0]["level"] == "quorum", "the level is replicated", 30)
    wait_until(
        lambda: all(row.state == "active" for row in far.rows().values() if row.name != "far"),
        "all regions are connected",
        30,
    )
    far.stop()
    durably(primary_mount / "file", b"acknowledged")
    primary.unmount()
    primary.kill()
    far.serve()
    for options in (("--dry-run",), ()):
        assert (
            "region near has changes from home"
            in far.request("region promote", *options, check=False)["error"]["message"]
        )
    assert far.request("geo ls")["realms"][0]["home"] == "home"
    near.request("region promote")
    far_mount = far.mount()
    wait_until_same(near.mount(), far_mount, 60)
    assert (far_mount / "file").read_bytes() == b"acknowledged"


@pytest.mark.long
def test_a_trimmed_outbox_triggers_a_full_resync(sites: Callable[[str], Site], two: tuple[Site, Site]) -> None:
    """The source is a former primary that has trimmed the changes that all regions had at the time."""
    primary, secondary = two
    for site in (secondary, primary):
        _wait_until_in_sync(site)
        site.request("region promote")
        _wait_until_in_sync(site)
    late = sites("late")
    late.enter(primary)
    wait_until(lambda: "full resync from region 2 is complete" in late.log, "the full resync is complete", 60)
    _wait_until_in_sync(late)


def _wait_until_in_sync(site: Site) -> None:
    def is_in_sync() -> bool:
        return all((row.state, row.lag_commands) == ("active", 0) for row in site.rows().values())

    wait_until(is_in_sync, f"{site.name} is in sync with all regions", 60)
