"""Two regions of real daemons that both change one tree: cut off from each other they part; mended, they agree."""

import time

from tests.mount.volume import durably, run, wait_until
from tests.regions.sites import Site, wait_until_same

_COME_S = 60.0


def share(two: tuple[Site, Site]) -> None:
    """Let both change everything."""
    home, away = two
    home.ask("geo mode", "/", "active-active")
    wait_until(lambda: away.ask("geo ls")["realms"][0]["mode"] == "active-active", "it is known", _COME_S)


def test_both_write_while_cut_off(two: tuple[Site, Site]) -> None:
    """One name, one file and one directory are changed on both sides: all of it is in both, and can be resolved."""
    home, away = two
    here, there = home.mount(), away.mount()
    (here / "report.txt").write_bytes(b"first")  # at home, before others may
    share(two)
    (here / "folder").mkdir()
    durably(there / "mine", b"from away")
    wait_until_same(here, there, _COME_S)
    for site in two:
        site.wire.sever()
    (here / "folder").rmdir()
    durably(here / "report.txt", b"as home has it")
    durably(here / "new", b"new at home")
    time.sleep(0.01)  # away is later
    durably(there / "report.txt", b"as away has it, later")
    durably(there / "new", b"new away")
    durably(there / "folder/inside", b"kept")
    for site in two:
        site.wire.mend()
    wait_until(lambda: len(list(here.iterdir())) == len(list(there.iterdir())) == 6, "both have met", _COME_S)
    seen = wait_until_same(here, there, _COME_S)
    kept = sorted(path for path in seen if ".conflict-home-20" in path)
    for path in kept:
        run("git", "check-ref-format", f"refs/heads/{path}")
    wait_until(lambda: all("DWFS_REGION_CONFLICTS" in site.health_codes() for site in two), "both regions warn")
    assert [str(seen[path][-1]) for path in kept] == ["b'new at home'", "b'as home has it'"]
    contents = {path: about[-1] for path, about in seen.items() if path not in kept}
    assert contents == {
        "folder": b"",
        "folder/inside": b"kept",
        "mine": b"from away",
        "new": b"new away",
        "report.txt": b"as away has it, later",
    }
    _resolve(home, away)
    wait_until(lambda: "DWFS_REGION_CONFLICTS" not in home.health_codes(), "the warning has cleared")
    assert "lasting costs" in home.ask("geo mode", "/", "active-active")["warnings"][0]
    assert (there / "report.txt").read_bytes() == b"as home has it"
    for site in two:
        assert site.ask("fsck")["findings_total"] == 0


def _resolve(home: Site, away: Site) -> None:
    """Both list the same; one is resolved here, one there, and both are over in both."""
    listed = home.ask("conflict ls")
    assert listed == away.ask("conflict ls")
    assert listed["lost_updates"] == 0
    conflicts = {row["kind"]: row for row in listed["conflicts"]}
    assert conflicts.keys() == {"name", "content"}
    content, name = conflicts["content"]["id"], conflicts["name"]["id"]
    assert away.ask("conflict show", content)["conflict"] == conflicts["content"]
    difference = home.ask("conflict diff", content)
    assert difference["differ_at"] == 3
    assert "+as home has it" in difference["lines"]
    assert home.refusal("conflict resolve", content) == "refused"
    assert home.ask("conflict resolve", content, "--keep", "loser")["path"] == "/report.txt"
    assert home.refusal("conflict show", content) == "unknown-conflict"
    away.ask("conflict resolve", name, "--keep", "both")
    wait_until(lambda: not any(site.ask("conflict ls")["conflicts"] for site in (home, away)), "it is over", _COME_S)
