"""Active-active realms, case by case: situations that random histories rarely reach or cannot judge."""

import errno
import subprocess
from collections.abc import Iterator
from itertools import islice

import pytest

from dwd.geo.core.resync_source import begin
from dwd.geo.core.resync_target import opening
from dwd.model.cluster_version import JOINED_EXTENTS
from dwd.model.ids import ROOT, InodeNumber, LogIndex
from dwd.model.region import ROOT_REALM, GeoLevel, RealmMode, RegionAdminState, RegionId
from dwd.statemachine.geo import change_effects, hybrid_clock, merge, outbox, resolution, stable_cut
from dwd.statemachine.geo.conflict_names import PORTABLE_NAMES, conflict_names, portable_conflict_names
from dwd.statemachine.geo.realms import next_realm
from dwd.statemachine.schema import merge_rows, region_rows
from dwd.statemachine.schema.commands import (
    FileData,
    MakeNode,
    RaiseVersion,
    Rename,
    Replicate,
    SetAttributes,
    SetXattr,
    Shipped,
    StoreData,
    Unlink,
)
from dwd.statemachine.schema.outcomes import Refused
from dwd.statemachine.schema.region_commands import Acked, Confirm, MarkConflictResolved, PutRealm
from tests.unit.statemachine.geo.merging_pair import EU, FIRST, NOON, US, joined_pair, names
from tests.unit.statemachine.geo.merging_sites import (
    DIRECTORY,
    FILE,
    Site,
    copy_rows,
    exchange,
    make,
    quiesce,
    sites,
    stored,
    sync,
    write,
)


@pytest.fixture
def two_sites() -> list[Site]:
    """Return two regions that both have /f, an empty file with inode number 2."""
    return joined_pair()


def test_concurrent_writes_are_never_interleaved(two_sites: list[Site]) -> None:
    """The last writer keeps the name and the other version becomes a conflict copy; both are complete."""
    eu, us = two_sites
    for now, site, piece in ((1, eu, b"e1"), (2, us, b"u1"), (3, eu, b"e2"), (4, us, b"u2")):
        site.do(write(FIRST, 0 if piece[1:] == b"1" else 2, piece), NOON + now)
    exchange(two_sites, NOON + 5)
    for site in two_sites:
        assert names(site) == {b"f": b"u1u2", EU: b"e1e2"}
        site.check()


def test_a_conflict_copy_survives_reordering_by_a_late_change() -> None:
    """The third region has seen only the first write, and sends a change that is ordered between the two."""
    eu, us, asia = three = sites(3)
    make(eu, b"f", NOON)
    quiesce(three, NOON + 1)
    eu.do(write(FIRST, 0, b"eu"), NOON + 10)
    us.do(write(FIRST, 0, b"us"), NOON + 50)
    asia.fetch(eu, NOON + 20)
    asia.do(Confirm(), NOON + 20)
    us.fetch(eu, NOON + 51)
    us.do(Confirm(), NOON + 51)
    for other in (us, asia):
        eu.fetch(other, NOON + 52)
    asia.do(SetAttributes(FIRST, mode=0o600), NOON + 30)
    exchange(three, NOON + 60)
    for site in three:
        assert names(site) == {b"f": b"us", EU: b"eu"}


@pytest.mark.parametrize(
    ("target", "name", "bug"),
    [
        (resolution.ChangeResolver, "_undo_writes", lambda *_: None),  # the second version overwrites the first
        (resolution.ChangeResolver, "_discard", lambda *_: None),  # temporary conflict copies are never removed
        (merge, "_first_unstable", lambda *_: []),  # too many changes are pruned too early
    ],
)
def test_injected_bugs_that_histories_miss_are_caught_here(
    monkeypatch: pytest.MonkeyPatch, target: object, name: str, bug: object
) -> None:
    """Each breaks a test above. Histories miss them because all regions can agree on a wrong result."""
    monkeypatch.setattr(target, name, bug)
    with pytest.raises(AssertionError):
        _run_conflict_tests()


def _run_conflict_tests() -> None:
    test_a_conflict_copy_survives_reordering_by_a_late_change()
    test_concurrent_writes_are_never_interleaved(joined_pair())


def test_changes_stamped_far_in_the_future_wait_for_the_local_clock(two_sites: list[Site]) -> None:
    """Otherwise they would win every conflict for an hour. The changes behind them wait too."""
    eu, us = two_sites
    us.skew = 3600 * 1_000_000_000
    us.do(Unlink(ROOT, b"f"), NOON)
    row = next(iter_outbox(us, eu))
    assert eu.outcome(row, NOON) == Refused(errno.ETIME)
    assert b"f" in names(eu)
    assert eu.fetch(us, NOON + us.skew - hybrid_clock.AHEAD_NS_MAX) == 1
    assert names(eu) == {}


def test_a_stamp_from_next_year_does_not_move_our_clock() -> None:
    """A primary's change is applied with its timestamp, but adopting it would get local changes refused for a year."""
    eu, us = sites(2, (365 * 86_400 * 1_000_000_000, 0), RealmMode.HOME)
    make(eu, b"f", NOON)
    assert us.fetch(eu, NOON) == 1
    assert us.state.volume.clock == NOON


def iter_outbox(origin: Site, to: Site) -> Iterator[Replicate]:
    """Yield the command that `to` would log for the origin's next outbox row."""
    for index, row in outbox.shipped(origin.state, to.cursor(origin), 1, 1 << 20):
        entry = Shipped(index, row.time, row.operation, row.seen, row.meant)
        yield Replicate(origin.number, to.cursor(origin), (entry,), index)


def test_a_change_waits_for_its_causal_dependencies() -> None:
    """A change to a file that has not arrived is not applied until the file exists."""
    eu, us, asia = three = sites(3)
    number = make(eu, b"f", NOON)
    us.fetch(eu, NOON)
    us.do(SetAttributes(number, mode=0o600), NOON)
    assert asia.fetch(us, NOON) == 0
    assert asia.fetch(eu, NOON) == 1
    assert asia.fetch(us, NOON) == 1
    exchange(three, NOON)
    assert asia.tree() == eu.tree()


def test_last_write_wins_keeps_no_copy_and_counts_lost_updates(two_sites: list[Site]) -> None:
    eu, us = two_sites
    eu.do(SetXattr(ROOT, change_effects.POLICY, change_effects.LAST_WRITE_WINS), NOON)
    exchange(two_sites, NOON)
    eu.do(write(FIRST, 0, b"eu"), NOON + 1)
    us.do(write(FIRST, 0, b"us"), NOON + 2)
    make(eu, b"new", NOON + 3)
    make(us, b"new", NOON + 4)
    exchange(two_sites, NOON + 5)
    for site in two_sites:
        assert names(site) == {b"f": b"us", b"new": b""}
        assert merge_rows.lost_updates(site.state) == 2
        assert not list(merge_rows.conflicts(site.state, InodeNumber(0), 10))


def test_a_conflict_is_resolved_once_for_all_regions(two_sites: list[Site]) -> None:
    """A second attempt to resolve it is refused."""
    eu, us = two_sites
    eu.do(write(FIRST, 0, b"eu"), NOON + 1)
    us.do(write(FIRST, 0, b"us"), NOON + 2)
    exchange(two_sites, NOON + 3)
    ((number, record),) = merge_rows.conflicts(eu.state, InodeNumber(0), 10)
    assert (record.region, record.loser, record.other) == (2, 1, FIRST)
    us.do(MarkConflictResolved(number), NOON + 4)
    exchange(two_sites, NOON + 5)
    resolved = merge_rows.find_conflict(eu.state, number)
    assert resolved is not None
    assert resolved.is_resolved
    assert eu.outcome(MarkConflictResolved(number), NOON + 6) == Refused(errno.ENOENT)


def test_a_merged_directory_is_reachable_by_its_old_inode_number(two_sites: list[Site]) -> None:
    """A mount may still hold the directory that its region created before the merge."""
    eu, us = two_sites
    eu_directory, us_directory = make(eu, b"d", NOON + 1, DIRECTORY), make(us, b"d", NOON + 2, DIRECTORY)
    exchange(two_sites, NOON + 3)
    assert us.state.find_inode(us_directory) is None
    made = us.do(MakeNode(us_directory, b"in", us.next_number(), FILE, 0, 0), NOON + 4)
    assert made.inodes[1].number == eu_directory
    exchange(two_sites, NOON + 5)
    assert b"d/in" in names(eu)


def realm(mode: RealmMode) -> PutRealm:
    """Return a command that sets the mode of the root realm."""
    return PutRealm(ROOT_REALM, ROOT, RegionId(1), 1, mode, GeoLevel.LOCAL)


def test_a_realm_with_files_can_switch_to_active_active_and_back() -> None:
    """Existing files can be merged, and changes made before a region learns of the switch back are kept."""
    eu, us = both = sites(2, mode=RealmMode.HOME)
    number = make(eu, b"f", NOON)
    exchange(both, NOON)
    assert us.outcome(Unlink(ROOT, b"f"), NOON) == Refused(errno.EROFS)
    eu.do(realm(RealmMode.ACTIVE_ACTIVE), NOON)
    exchange(both, NOON)
    eu.do(write(number, 0, b"eu"), NOON + 1)
    us.do(write(number, 0, b"us"), NOON + 2)
    exchange(both, NOON + 3)
    assert names(eu) == names(us) == {b"f": b"us", EU: b"eu"}
    eu.do(realm(RealmMode.HOME), NOON + 4)
    eu.do(Rename(ROOT, b"f", ROOT, b"g"), NOON + 5)
    us.do(write(number, 2, b"more"), NOON + 6)
    exchange(both, NOON + 7)
    assert names(eu) == names(us) == {b"g": b"usmore", EU: b"eu"}
    assert us.outcome(Unlink(ROOT, b"g"), NOON + 8) == Refused(errno.EROFS)


def test_a_late_region_resyncs_before_it_accepts_changes() -> None:
    """The full resync brings the other regions' changes exactly once."""
    eu, us, asia = three = sites(3, late=1)
    number = make(eu, b"f", NOON)
    exchange([eu, us], NOON)
    eu.do(write(number, 0, b"eu"), NOON + 1)
    us.do(write(number, 0, b"us"), NOON + 2)
    assert asia.outcome(MakeNode(ROOT, b"early", asia.next_number(), FILE, 0, 0), NOON) == Refused(errno.EROFS)
    assert asia.fetch(us, NOON + 3) == 0
    exchange([eu, us], NOON + 3)
    copy_rows(asia, eu, NOON + 4)
    assert asia.tree() == eu.tree()
    make(asia, b"new", NOON + 5)
    asia.do(write(number, 0, b"as"), NOON + 6)
    us.do(write(number, 0, b"US"), NOON + 7)
    quiesce(three, NOON + 8)
    for site in three:
        assert names(site) == {b"f": b"US", EU: b"eu", b"f (conflict, asia, 2026-12-18 15.04)": b"as", b"new": b""}
        site.check()


def test_a_resync_waits_until_the_primary_has_the_local_changes(
    two_sites: list[Site], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Local rows are replaced only after that, so no change is ever dropped."""
    eu, us = two_sites
    us.do(write(FIRST, 0, b"us"), NOON + 1)
    assert stable_cut.lacks_local_changes(us.state, opening(us.state, eu.number, begin(eu.state)))
    eu.fetch(us, NOON + 2)
    us.do(Acked(eu.number, eu.cursor(us)), NOON + 2)
    make(eu, b"new", NOON + 3)
    assert not stable_cut.lacks_local_changes(us.state, opening(us.state, eu.number, begin(eu.state)))
    sync(us, eu, NOON + 4)
    assert us.tree() == eu.tree()
    assert us.kept() == 0
    us.check()
    monkeypatch.setattr(outbox, "OUTBOX_ROWS_MAX", us.state.volume.outbox_rows)
    assert us.outcome(Unlink(ROOT, b"f"), NOON + 5) == Refused(errno.ENOSPC)


def test_nothing_is_kept_for_a_region_that_was_removed() -> None:
    """While it is merely unreachable, every change that it has not seen is retained."""
    eu, us, asia = sites(3)
    make(eu, b"f", NOON)
    quiesce([eu, us], NOON)
    assert eu.kept() == us.kept() == 1
    for site in (eu, us):
        region = region_rows.find_region(site.state, asia.number)
        assert region is not None
        site.do(site.region_command(asia.number, RegionAdminState.REMOVED), NOON + 1)
    make(eu, b"g", NOON + 2)
    quiesce([eu, us], NOON + 3)
    assert eu.kept() == us.kept() == 0


def test_a_write_to_two_realms_is_rolled_back_only_in_the_active_active_one(two_sites: list[Site]) -> None:
    """One segment holds data of an active-active file and of a single-primary file."""
    eu, us = two_sites
    single_primary_dir = make(eu, b"home", NOON, DIRECTORY)
    eu.do(PutRealm(next_realm(eu.state), single_primary_dir, RegionId(1), 1), NOON)
    own = make(eu, b"own", NOON, parent=single_primary_dir)
    exchange(two_sites, NOON)
    us.do(write(FIRST, 0, b"us"), NOON + 1)
    eu.do(StoreData(stored(b"euown"), (FileData(FIRST, ((0, 2, 0),)), FileData(own, ((0, 3, 2),)))), NOON + 2)
    eu.do(write(own, 0, b"new"), NOON + 3)
    exchange(two_sites, NOON + 4)
    for site in two_sites:
        assert names(site) == {b"f": b"eu", US: b"us", b"home": b"", b"home/own": b"new"}
        site.check()


@pytest.mark.parametrize(
    ("name", "region", "wanted"),
    [
        (b"report.pdf", "eu", b"report (conflict, eu, 2026-12-18 15.04).pdf"),
        (b"archive.tar.gz", "eu", b"archive.tar (conflict, eu, 2026-12-18 15.04).gz"),
        (b".profile", "a/b", b".profile (conflict, a-b, 2026-12-18 15.04)"),
        (b"\xff\xfe", "eu", b"\xff\xfe (conflict, eu, 2026-12-18 15.04)"),
        (b"v1.2 (old)", "eu", b"v1.2 (old) (conflict, eu, 2026-12-18 15.04)"),
    ],
)
def test_conflict_copy_names_keep_the_extension(name: bytes, region: str, wanted: bytes) -> None:
    """The second candidate is used when the first name is taken."""
    candidates = conflict_names(name, region, NOON, is_directory=False)
    assert next(candidates) == wanted
    assert next(candidates) == wanted.replace(b"15.04", b"15.04, 2")


@pytest.mark.parametrize("name", [b"n" * 255, "ü".encode() * 127 + b".c", b"\x80" * 255, "漢".encode() * 85])
def test_conflict_copy_names_fit_the_name_limit(name: bytes) -> None:
    """Truncation never splits a UTF-8 character."""
    made = next(conflict_names(name, "r" * 64, NOON, is_directory=False))
    assert 240 < len(made) <= 255
    if name[:1] != b"\x80":
        made.decode()


def test_an_ack_is_owed_for_changes_but_not_for_acks() -> None:
    eu, us = both = sites(2)
    make(eu, b"f", NOON)
    exchange(both, NOON)
    assert [merge.owes_ack(site.state) for site in both] == [False, True]
    us.do(Confirm(), NOON)
    exchange(both, NOON)
    assert [merge.owes_ack(site.state) for site in both] == [False, False]
    assert merge_rows.peer_position(eu.state, us.number).seen == ((1, LogIndex(eu.index - 1)),)


@pytest.mark.parametrize("enabled_at", [1, 5])
def test_regions_agree_on_a_name_although_portable_names_are_enabled_concurrently(enabled_at):
    """The third region learns of the conflict before it learns of the attribute."""
    eu, us, asia = three = sites(3)
    for site in three:
        site.do(RaiseVersion(2), NOON)
    make(us, b"f", NOON + 2)
    make(asia, b"f", NOON + 3)
    asia.fetch(us, NOON + 4)
    eu.do(SetXattr(ROOT, PORTABLE_NAMES, b""), NOON + enabled_at)
    quiesce(three, NOON + 6)
    for site in three:
        assert set(names(site)) == {b"f", b"f.conflict-us-20261218-1504" if enabled_at == 1 else US}


@pytest.mark.parametrize("name", [b"main", b"v1.2", b"a" * 225 + b"." + b"b" * 29, "\xe9".encode() * 127])
def test_portable_names_are_valid_git_references(name):
    for made in islice(portable_conflict_names(name, "eu west:1/~", NOON, is_directory=False), 3):
        assert len(made) <= 255
        subprocess.run(["git", "check-ref-format", b"refs/heads/" + made], check=True)


@pytest.mark.parametrize("is_stable", [False, True])
def test_extents_are_joined_only_when_no_write_can_be_rolled_back(two_sites: list[Site], *, is_stable: bool) -> None:
    eu, us = two_sites
    eu.do(RaiseVersion(JOINED_EXTENTS), NOON)
    for step, piece in enumerate((b"e1", b"e2", b"e3")):
        eu.do(write(FIRST, 2 * step, piece, inline=True), NOON + 1 + 2 * step)
    if is_stable:
        quiesce(two_sites, NOON + 10)
    eu.run_maintenance(NOON + 11)
    assert len(list(eu.state.extents(FIRST, 0, 6))) == (1 if is_stable else 3)
    us.do(write(FIRST, 0, b"u1"), NOON + 2)
    exchange(two_sites, NOON + 12)
    eu.check()
    assert sorted(names(eu).values()) == sorted(names(us).values())
