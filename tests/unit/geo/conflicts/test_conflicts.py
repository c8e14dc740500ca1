"""How conflicts are shown to an operator, and how they are resolved without losing a version early."""

from typing import cast

import pytest
from msgspec.structs import replace

from dwd.geo.conflicts.operations import ConflictOperations, Keep
from dwd.model.errors import Refusal, UnknownConflict
from dwd.model.ids import ROOT
from dwd.model.region import GeoLevel, RealmMode
from dwd.statemachine.geo.change_effects import POLICY
from dwd.statemachine.geo.manual_conflicts import MANUAL
from dwd.statemachine.geo.realms import next_realm
from dwd.statemachine.schema.commands import Link, SetXattr, Unlink
from dwd.statemachine.schema.region_commands import Confirm, PutRealm
from dwd.storage.files.reader import FileReader
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.admin.protocol import failed
from tests.unit.geo.conflicts.site_metadata import SiteMetadata
from tests.unit.statemachine.geo.merging_pair import EU, FIRST, NOON, joined_pair, names
from tests.unit.statemachine.geo.merging_sites import DIRECTORY, Site, exchange, make, sites, write


@pytest.mark.parametrize("name", ["1", "report.txt", "-1", "f" * 17])
async def test_an_unknown_conflict_id_is_refused(name: str) -> None:
    """The error shows how to list conflicts, for any input and even if no resolution is given."""
    conflicts = ConflictOperations(cast("Metadata", SiteMetadata(joined_pair()[0])), cast("FileReader", None))
    with pytest.raises(UnknownConflict) as refused:
        await conflicts.resolve(name, None, "")
    assert "`dwd conflict ls`" in failed(refused.value).remedy


@pytest.mark.parametrize(
    ("keep", "take", "expected"),
    [
        ("winner", "", {b"f": b"us", b"merged": b"both"}),
        ("loser", "", {b"f": b"eu", b"merged": b"both"}),
        ("both", "", {b"f": b"us", EU: b"eu", b"merged": b"both"}),
        (None, "/merged", {b"f": b"both"}),
    ],
)
async def test_a_manual_resolution_applies_in_every_region(
    keep: Keep | None, take: str, expected: dict[bytes, bytes]
) -> None:
    """An invalid choice or a dry run leaves the conflict open."""
    eu, us = both = joined_pair()
    eu.do(SetXattr(ROOT, POLICY, MANUAL), NOON)
    exchange(both, NOON)
    eu.do(write(FIRST, 0, b"eu"), NOON + 1)
    us.do(write(FIRST, 0, b"us"), NOON + 2)
    us.do(write(make(us, b"merged", NOON + 3), 0, b"both"), NOON + 3)
    exchange(both, NOON + 4)
    conflicts = ConflictOperations(cast("Metadata", SiteMetadata(us)), cast("FileReader", None))
    (row,) = conflicts.list("").conflicts
    with pytest.raises(Refusal, match="other than the two conflicting versions"):
        await conflicts.resolve(row.id, None, "/f")
    preview = await conflicts.resolve(row.id, keep, take, dry_run=True)
    assert conflicts.list("").conflicts == (row,)
    done = await conflicts.resolve(row.id, keep, take)
    assert (preview.path, preview.removed, preview.dry_run) == (done.path, done.removed, True)
    exchange(both, NOON + 10)
    assert names(eu) == names(us) == expected
    assert not conflicts.list("").conflicts
    with pytest.raises(UnknownConflict):
        await conflicts.resolve(row.id, keep, take)


@pytest.mark.parametrize("kind", ["content", "name", "removal"])
def test_a_conflict_shows_the_clocks_of_both_changes(kind: str) -> None:
    """They are complete until the changes are stable; afterward only what the conflict record stores remains."""
    eu, us = both = joined_pair()
    stamps = []
    for site, now in ((eu, NOON + 1), (us, NOON + 2)):
        if kind == "name":
            make(site, b"new", now)
        else:
            site.do(Unlink(ROOT, b"f") if (kind, site) == ("removal", us) else write(FIRST, 0, b"%d" % now), now)
        stamps.append((site.state.volume.clock, site.state.index))
    had = us.cursor(eu)
    us.fetch(eu, NOON + 3)
    conflicts = ConflictOperations(cast("Metadata", SiteMetadata(us)), cast("FileReader", None))
    (row,) = conflicts.list("").conflicts
    shown = conflicts.show(row.id)
    earlier, later = shown.earlier, shown.later
    assert earlier is not None
    assert later is not None
    assert [(clock.time_ns, clock.index) for clock in (earlier, later)] == stamps
    assert (row.kind, earlier.region, later.region) == (kind, "eu", "us")
    assert f"eu:{had}" in (later.seen or ())
    for now in range(NOON + 4, NOON + 7):
        exchange(both, now)
        for site in both:
            site.do(Confirm(), now)
    shown = conflicts.show(row.id)
    assert shown.later == replace(later, index=None, seen=None)
    assert shown.earlier == (replace(earlier, time_ns=None, seen=None) if kind == "content" else None)


def _conflicts(site: Site) -> ConflictOperations:
    return ConflictOperations(cast("Metadata", SiteMetadata(site)), cast("FileReader", None))


@pytest.mark.parametrize(
    ("keep", "take", "chosen"), [("winner", "", b"us"), ("loser", "", b"eu"), (None, "/work/merged", b"both")]
)
async def test_resolving_a_conflict_keeps_other_hard_links(keep: Keep | None, take: str, chosen: bytes) -> None:
    """Each version has a hard link in a backup directory, whose names sort first."""
    eu, us = both = sites(2)
    backup, work = (make(eu, name, NOON, DIRECTORY) for name in (b"backup", b"work"))
    exchange(both, NOON)
    for at, (site, name, data) in enumerate([(eu, b"f", b"eu"), (us, b"f", b"us"), (us, b"merged", b"both")]):
        number = make(site, name, NOON + 1 + at, parent=work)
        site.do(write(number, 0, data), NOON + 1 + at)
        site.do(Link(number, backup, data), NOON + 1 + at)
    exchange(both, NOON + 5)
    (row,) = _conflicts(us).list("").conflicts
    assert row.winner is not None
    assert (row.kept.path, row.winner.path) == (f"/work/{EU.decode()}", "/work/f")
    await _conflicts(us).resolve(row.id, keep, take)
    left = {path: data for path, data in names(us).items() if data}
    others = {b"backup/" + data: data for data in (b"eu", b"us", b"both")} | ({} if take else {b"work/merged": b"both"})
    assert left == {b"work/f": chosen} | others


@pytest.mark.parametrize(
    ("path", "keep", "take", "why"),
    [
        ("/f", "loser", "", "another conflict"),
        ("/d", "loser", "", "a directory"),
        ("/f", None, "/apart/merged", "copy it into"),
    ],
)
async def test_a_refused_resolution_leaves_the_conflict_listed(
    path: str, keep: Keep | None, take: str, why: str
) -> None:
    """Under `manual` the conflict is marked resolved first, so no later step may fail."""
    eu, us, _ = all_sites = sites(3)
    number, apart = make(eu, b"f", NOON), make(eu, b"apart", NOON, DIRECTORY)
    eu.do(PutRealm(next_realm(eu.state), apart, eu.number, 1, RealmMode.ACTIVE_ACTIVE, GeoLevel.LOCAL), NOON)
    make(eu, b"merged", NOON, parent=apart)
    eu.do(SetXattr(ROOT, POLICY, MANUAL), NOON)
    exchange(all_sites, NOON)
    for site in all_sites:
        site.do(write(number, 0, b"%d" % site.number), NOON + site.number)
    make(eu, b"d", NOON + 4, DIRECTORY)
    make(us, b"d", NOON + 5)
    exchange(all_sites, NOON + 6)
    before = _conflicts(eu).list("").conflicts
    row = next(row for row in before if row.winner is not None and row.winner.path == path)
    with pytest.raises(Refusal, match=why):
        await _conflicts(eu).resolve(row.id, keep, take)
    assert _conflicts(eu).list("").conflicts == before


def _three_region_conflict(kind: str) -> list[Site]:
    """Make each region write its number to one file, or to its own file of the same name; the third wins."""
    all_sites = sites(3)
    number = make(all_sites[0], b"f", NOON) if kind == "content" else None
    exchange(all_sites, NOON)
    for site in all_sites:
        now = NOON + site.number
        site.do(write(number or make(site, b"f", now), 0, b"%d" % site.number), now)
    exchange(all_sites, NOON + 6)
    return all_sites


def _listed(site: Site) -> dict[str, str]:
    """Return the conflict IDs by losing region, asserting that each winner is /f."""
    rows = _conflicts(site).list("").conflicts
    assert all(row.winner is not None and row.winner.path == "/f" for row in rows)
    return {row.loser: row.id for row in rows}


@pytest.mark.parametrize(("first", "second"), [("eu", "us"), ("us", "eu")])
@pytest.mark.parametrize("keep", ["winner", "loser"])
async def test_a_name_conflict_of_three_regions_is_resolved_pairwise(first: str, second: str, keep: Keep) -> None:
    """Each loser conflicts with the current winner, and stays listed however the other conflict is resolved."""
    eu, _, asia = all_sites = _three_region_conflict("name")
    wrote = {"eu": b"1", "us": b"2"}
    await _conflicts(eu).resolve(_listed(eu)[first], keep, "")
    exchange(all_sites, NOON + 10)
    chosen = wrote[first] if keep == "loser" else b"3"
    assert names(asia)[b"f"] == chosen
    assert sorted(names(asia).values()) == sorted([chosen, wrote[second]])
    assert set(_listed(asia)) == {second}
    await _conflicts(eu).resolve(_listed(eu)[second], "loser", "")
    assert (names(eu), _listed(eu)) == ({b"f": wrote[second]}, {})


async def test_a_content_conflict_of_three_regions_replaces_the_winner_last() -> None:
    """Both conflicts refer to the winning file, so only the last resolution may replace it."""
    eu, _, _ = _three_region_conflict("content")
    listed, before = _listed(eu), names(eu)
    with pytest.raises(Refusal, match=f"resolve {listed['us']} first"):
        await _conflicts(eu).resolve(listed["eu"], "loser", "")
    assert (_listed(eu), names(eu)) == (listed, before)
    await _conflicts(eu).resolve(listed["us"], "winner", "")
    await _conflicts(eu).resolve(listed["eu"], "loser", "")
    assert (names(eu), _listed(eu)) == ({b"f": b"1"}, {})
