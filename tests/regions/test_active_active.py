"""Two real active-active regions diverge during a partition and converge when it is repaired."""

import time

from tests.mount.volume import durably, run, wait_until
from tests.regions.features import REPLICATION_TIMEOUT_S, enable_active_active
from tests.regions.sites import Site, wait_until_same


def test_conflicting_writes_during_a_partition_are_kept_and_resolvable(two: tuple[Site, Site]) -> None:
    """Both sides change the same name, file and directory. Both regions end up with all of the changes."""
    primary, secondary = two
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    (primary_mount / "report.txt").write_bytes(b"first")  # on the primary, before active-active is enabled
    enable_active_active(two)
    (primary_mount / "folder").mkdir()
    durably(secondary_mount / "mine", b"from away")
    wait_until_same(primary_mount, secondary_mount, REPLICATION_TIMEOUT_S)
    for site in two:
        site.wire.sever()
    (primary_mount / "folder").rmdir()
    durably(primary_mount / "report.txt", b"as home has it")
    durably(primary_mount / "new", b"new at home")
    time.sleep(0.01)  # so that the secondary's writes are later
    durably(secondary_mount / "report.txt", b"as away has it, later")
    durably(secondary_mount / "new", b"new away")
    durably(secondary_mount / "folder/inside", b"kept")
    for site in two:
        site.wire.repair()
    wait_until(
        lambda: len(list(primary_mount.iterdir())) == len(list(secondary_mount.iterdir())) == 6,
        "both regions have merged the changes",
        REPLICATION_TIMEOUT_S,
    )
    seen = wait_until_same(primary_mount, secondary_mount, REPLICATION_TIMEOUT_S)
    kept = sorted(path for path in seen if ".conflict-home-20" in path)
    for path in kept:
        run("git", "check-ref-format", f"refs/heads/{path}")
    wait_until(lambda: all("DWFS_REGION_CONFLICTS" in site.health_codes() for site in two), "both regions warn")
    assert [str(seen[path][-1]) for path in kept] == ["b'new at home'", "b'as home has it'"]
    contents = {path: entry[-1] for path, entry in seen.items() if path not in kept}
    assert contents == {
        "folder": b"",
        "folder/inside": b"kept",
        "mine": b"from away",
        "new": b"new away",
        "report.txt": b"as away has it, later",
    }
    _resolve(primary, secondary)
    wait_until(lambda: "DWFS_REGION_CONFLICTS" not in primary.health_codes(), "the warning has cleared")
    assert "lasting costs" in primary.request("geo mode", "/", "active-active")["warnings"][0]
    assert (secondary_mount / "report.txt").read_bytes() == b"as home has it"
    for site in two:
        assert site.request("fsck")["findings_total"] == 0


def _resolve(primary: Site, secondary: Site) -> None:
    """Check that both regions list the same conflicts, resolve one in each, and wait until both list none."""
    listed = primary.request("conflict ls")
    assert listed == secondary.request("conflict ls")
    assert listed["lost_updates"] == 0
    conflicts = {row["kind"]: row for row in listed["conflicts"]}
    assert conflicts.keys() == {"name", "content"}
    content, name = conflicts["content"]["id"], conflicts["name"]["id"]
    assert secondary.request("conflict show", content)["conflict"] == conflicts["content"]
    difference = primary.request("conflict diff", content)
    assert difference["differ_at"] == 3
    assert "+as home has it" in difference["lines"]
    assert primary.refusal("conflict resolve", content) == "refused"
    assert primary.request("conflict resolve", content, "--keep", "loser")["path"] == "/report.txt"
    assert primary.refusal("conflict show", content) == "unknown-conflict"
    secondary.request("conflict resolve", name, "--keep", "both")
    wait_until(
        lambda: not any(site.request("conflict ls")["conflicts"] for site in (primary, secondary)),
        "no conflict remains",
        REPLICATION_TIMEOUT_S,
    )
