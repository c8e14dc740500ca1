"""What an operator is shown of a conflict, and how one is ended where neither version may go before that."""

from typing import cast

import pytest
from msgspec.structs import replace

from dwd.files.reader import FileReader
from dwd.geo.conflicts.operations import ConflictOperations, Keep
from dwd.metadata.metadata import Metadata
from dwd.model.errors import Refusal, UnknownConflict
from dwd.model.ids import ROOT
from dwd.model.region import GeoLevel, RealmMode
from dwd.statemachine.geo.change_effects import POLICY
from dwd.statemachine.geo.manual_conflicts import MANUAL
from dwd.statemachine.geo.realms import next_realm
from dwd.statemachine.schema.commands import Link, Operation, SetXattr, Unlink
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.region_commands import Confirm, PutRealm
from dwd.wire.admin.protocol import failed
from tests.unit.statemachine.geo.merging_sites import DIRECTORY, Site, exchange, make, sites, write
from tests.unit.statemachine.geo.test_merge import EU, FIRST, NOON, joined, names


class SiteMetadata:
    """A region's log."""

    def __init__(self, site: Site) -> None:
        self.state = site.state
        self._site = site

    async def perform(self, operation: Operation) -> Done:
        """Apply what must succeed."""
        return self._site.do(operation, NOON + 9)

    async def barrier(self) -> None:
        """All is durable."""


@pytest.mark.parametrize("name", ["1", "report.txt", "-1", "f" * 17])
async def test_a_conflict_that_is_none(name: str) -> None:
    """Whatever somebody types, and also if it is not said how to end it: the answer is how to list those there are."""
    conflicts = ConflictOperations(cast("Metadata", SiteMetadata(joined()[0])), cast("FileReader", None))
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
async def test_somebody_chooses(keep: Keep | None, take: str, expected: dict[bytes, bytes]) -> None:
    """In one region, for all; what cannot be chosen leaves the conflict open."""
    eu, us = both = joined()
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
    would = await conflicts.resolve(row.id, keep, take, dry_run=True)
    assert conflicts.list("").conflicts == (row,)
    done = await conflicts.resolve(row.id, keep, take)
    assert (would.path, would.removed, would.dry_run) == (done.path, done.removed, True)
    exchange(both, NOON + 10)
    assert names(eu) == names(us) == expected
    assert not conflicts.list("").conflicts
    with pytest.raises(UnknownConflict):
        await conflicts.resolve(row.id, keep, take)


@pytest.mark.parametrize("kind", ["content", "name", "removal"])
def test_the_clocks_of_both_changes(kind: str) -> None:
    """All of them while the changes are not settled; then what the conflict itself has."""
    eu, us = both = joined()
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
    assert [(one.time_ns, one.index) for one in (earlier, later)] == stamps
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
async def test_other_names_of_the_files_stay(keep: Keep | None, take: str, chosen: bytes) -> None:
    """Each version has a hard link in a backup, whose names come first."""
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
async def test_a_choice_that_is_refused_leaves_it_listed(path: str, keep: Keep | None, take: str, why: str) -> None:
    """Under `manual` a conflict is settled first: nothing may fail behind that."""
    eu, us, _ = every = sites(3)
    number, apart = make(eu, b"f", NOON), make(eu, b"apart", NOON, DIRECTORY)
    eu.do(PutRealm(next_realm(eu.state), apart, eu.number, 1, RealmMode.ACTIVE_ACTIVE, GeoLevel.LOCAL), NOON)
    make(eu, b"merged", NOON, parent=apart)
    eu.do(SetXattr(ROOT, POLICY, MANUAL), NOON)
    exchange(every, NOON)
    for site in every:
        site.do(write(number, 0, b"%d" % site.number), NOON + site.number)
    make(eu, b"d", NOON + 4, DIRECTORY)
    make(us, b"d", NOON + 5)
    exchange(every, NOON + 6)
    before = _conflicts(eu).list("").conflicts
    row = next(one for one in before if one.winner is not None and one.winner.path == path)
    with pytest.raises(Refusal, match=why):
        await _conflicts(eu).resolve(row.id, keep, take)
    assert _conflicts(eu).list("").conflicts == before


def _three_ways(kind: str) -> list[Site]:
    """Each region has written its number to one file, or to its own of one name; the third has the name."""
    every = sites(3)
    number = make(every[0], b"f", NOON) if kind == "content" else None
    exchange(every, NOON)
    for site in every:
        now = NOON + site.number
        site.do(write(number or make(site, b"f", now), 0, b"%d" % site.number), now)
    exchange(every, NOON + 6)
    return every


def _listed(site: Site) -> dict[str, str]:
    """The conflicts by their losers; each is with what has the name."""
    rows = _conflicts(site).list("").conflicts
    assert all(row.winner is not None and row.winner.path == "/f" for row in rows)
    return {row.loser: row.id for row in rows}


@pytest.mark.parametrize(("first", "second"), [("eu", "us"), ("us", "eu")])
@pytest.mark.parametrize("keep", ["winner", "loser"])
async def test_three_files_of_one_name(first: str, second: str, keep: Keep) -> None:
    """Each loser is set against what has the name, and stays listed whatever is chosen for the other."""
    eu, _, asia = every = _three_ways("name")
    wrote = {"eu": b"1", "us": b"2"}
    await _conflicts(eu).resolve(_listed(eu)[first], keep, "")
    exchange(every, NOON + 10)
    chosen = wrote[first] if keep == "loser" else b"3"
    assert names(asia)[b"f"] == chosen
    assert sorted(names(asia).values()) == sorted([chosen, wrote[second]])
    assert set(_listed(asia)) == {second}
    await _conflicts(eu).resolve(_listed(eu)[second], "loser", "")
    assert (names(eu), _listed(eu)) == ({b"f": wrote[second]}, {})


async def test_three_contents_of_one_file() -> None:
    """Both conflicts hang on the file that has the name: it is replaced only by the last choice."""
    eu, _, _ = _three_ways("content")
    listed, before = _listed(eu), names(eu)
    with pytest.raises(Refusal, match=f"resolve {listed['us']} first"):
        await _conflicts(eu).resolve(listed["eu"], "loser", "")
    assert (_listed(eu), names(eu)) == (listed, before)
    await _conflicts(eu).resolve(listed["us"], "winner", "")
    await _conflicts(eu).resolve(listed["eu"], "loser", "")
    assert (names(eu), _listed(eu)) == ({b"f": b"1"}, {})
