"""A whole sync by a descent of the Merkle trees: what it speaks of, what it mends, and when it lists all instead."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from dwd.geo.core import resync_scope, resync_source, resync_target
from dwd.geo.core.resync_target import Fetch, catch_up
from dwd.model.errors import BadRequest
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.region import ROOT_REALM, RealmMode
from dwd.statemachine.geo import merkle
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.geo.resync_messages import ResyncQuery
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import FileData, MakeNode, Reap, RemoveDirectory, SetAttributes, StoreData, Unlink
from tests.unit.statemachine.geo.divergence import PLANTS, Plant, silently, two_alike
from tests.unit.statemachine.geo.sites import Site, descended, drive, enter, found, ship, sync
from tests.unit.statemachine.volume import DIRECTORY, FILE


def _listed(home: Site, told: list[object]) -> list[InodeNumber]:
    asked = (step for step in told if isinstance(step, ResyncQuery))
    return sorted({number for step in asked for number in resync_source.answer(home.state, step).present})


def _fetched(told: list[object]) -> list[tuple[InodeNumber, int, int]]:
    return [piece for step in told if isinstance(step, Fetch) for piece in step.pieces]


def _take_over(site: Site) -> None:
    realm = region_rows.realms(site.state)[ROOT_REALM]
    site.do(replace(shown(realm), home=site.region, epoch=realm.epoch + 1))


def _write_in_the_same_tick(site: Site, number: InodeNumber) -> None:
    """Other bytes, and the same leaf."""
    before = site.inode(number)
    site.do(StoreData(None, (FileData(number, (), ((0, b"OTHER"),), before.mtime),)))
    site.state.put_inode(replace(before, changed=site.inode(number).changed))


@pytest.mark.parametrize("at_once", [1, 2, 1024])
def test_what_is_equal_is_not_listed(monkeypatch: pytest.MonkeyPatch, at_once: int) -> None:
    """And of a file that differs only the new bytes come; in however many questions."""
    home, away, files = two_alike()
    monkeypatch.setattr(resync_target, "_ROWS_MAX", at_once)
    monkeypatch.setattr(resync_source, "_PASSED_MAX", 3 * at_once)
    home.write(files[2], 9, b"new")
    home.do(Unlink(ROOT, b"%d" % files[5]))
    new, told = home.make(b"new").number, list[object]()
    assert sync(home, away, told=told)
    assert (_listed(home, told), _fetched(told)) == ([ROOT, files[2], new], [(files[2], 9, 3)])
    assert away.view() == home.view()
    away.check()


def test_what_indices_say_has_changed_comes_though_its_leaf_is_equal() -> None:
    """Two writes within one tick of the clock."""
    home, away, files = two_alike()
    _write_in_the_same_tick(home, files[0])
    told: list[object] = []
    assert sync(home, away, told=told)
    assert (_listed(home, told), away.view()) == ([], home.view())


def test_a_stray_is_replaced_though_its_leaf_is_equal() -> None:
    """The old home has written it, and the new one has not."""
    old, new, files = two_alike()
    _take_over(new)
    _write_in_the_same_tick(old, files[0])
    ship(new, old)
    told: list[object] = []
    assert sync(new, old, told=told)
    assert (_listed(new, told), old.view()) == ([files[0]], new.view())


@pytest.mark.parametrize("is_listed", [False, True])
@pytest.mark.parametrize("is_reaped", [False, True])
def test_what_the_old_home_has_removed_and_the_new_one_changed_comes_whole(
    monkeypatch: pytest.MonkeyPatch, *, is_reaped: bool, is_listed: bool
) -> None:
    """Only the bytes came that had changed there: the rest were zeros, or what was written here before the removal."""
    monkeypatch.setattr(merkle, "FOUND_MAX", 0 if is_listed else merkle.FOUND_MAX)
    old, new, files = two_alike()
    _take_over(new)
    old.write(files[0], 0, b"stray")
    old.do(Unlink(ROOT, b"%d" % files[0]))
    if is_reaped:
        old.do(Reap((files[0],)))
    ship(new, old)
    new.write(files[0], 9, b"new")
    assert sync(new, old)
    assert old.view() == new.view()
    old.check()


def test_so_it_is_wherever_an_answer_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """A file takes less room in one when all of it is to come: the second answer would reach further."""
    for room in range(24, 480, 24):
        monkeypatch.setattr(resync_source, "_BYTES_MAX", room)
        old, new, files = two_alike()
        _take_over(new)
        for number in files[:3]:
            old.do(Unlink(ROOT, b"%d" % number))
            old.do(Reap((number,)))
        ship(new, old)
        for number in files[:3]:
            new.write(number, 3, b"new")
        assert sync(new, old)
        assert old.view() == new.view(), room


@pytest.mark.parametrize("plant", PLANTS, ids=lambda plant: plant.__name__)
def test_what_differs_in_silence_is_mended_by_the_same_sync(plant: Callable[[Site, InodeNumber], Plant]) -> None:
    """Without a comparison, beside what has changed, wherever it is broken off; no file comes twice."""
    steps, is_over = 0, False
    while not is_over:
        home, away, files = two_alike()
        home.write(files[0], 9, b"new")
        planted, first, second = plant(away, files[1]), list[object](), list[object]()
        is_over, steps = sync(home, away, steps, first), steps + 1
        record = region_rows.find_region(away.state, home.region)
        assert record is not None
        assert sync(home, away, told=second)
        assert {number for number, _, _ in _fetched(first + second)} == {files[0], *planted.fetched}
        assert all(number > through for number, _, _ in _fetched(second) for through, _ in record.copied)
        assert away.view() == home.view(), steps
        away.check()


def test_what_is_at_stake() -> None:
    """All below a directory that the home has lost, and nothing that it has removed."""
    home, away, _ = two_alike()
    outer, other = (home.make(name, DIRECTORY).number for name in (b"outer", b"other"))
    inner = home.do(MakeNode(outer, b"inner", ROOT, DIRECTORY, 0, 0)).inodes[0].number
    lost, _ = (home.do(MakeNode(where, b"f", ROOT, FILE, 0, 0)).inodes[0].number for where in (inner, other))
    sync(home, away)
    silently(home, Unlink(inner, b"f"))
    silently(home, RemoveDirectory(outer, b"inner"))
    home.do(Unlink(other, b"f"))
    result = descended(home.state, away)
    assert result is not None
    assert result[1].removed == {inner, lost}
    assert result[1].doubts.rows == {outer}


def test_an_inode_of_another_kind_holds_no_sync_up() -> None:
    """The command that would put it is refused."""
    home, away, files = two_alike()
    away.state.put_inode(replace(away.inode(files[0]), mode=0o10644))
    assert sync(home, away)


def test_a_descent_says_nothing_of_rows_that_have_changed_since() -> None:
    """A file that is in neither tree has come meanwhile."""
    home, away, _ = two_alike()
    home.make(b"brief")
    home.do(Unlink(ROOT, b"brief"))
    result = descended(home.state, away)
    assert result is not None
    ship(home, away, 1)
    assert drive(catch_up(away.state, home.region, resync_source.begin(home.state), None, result[0]), home, away, 99)
    assert away.view() == home.view()


def test_where_all_inodes_are_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    """From an older region, to an empty one, where too much differs, and where all write of late."""
    home, away, files = two_alike()
    begun = resync_source.begin(home.state)
    assert resync_scope.is_worth_it(away.state, home.region, begun)
    assert not resync_scope.is_worth_it(away.state, home.region, replace(begun, tree=0))
    for other in (replace(begun.realms[0], mode=RealmMode.ACTIVE_ACTIVE), replace(begun.realms[0], epoch=2)):
        assert not resync_scope.is_worth_it(away.state, home.region, replace(begun, realms=(other,)))
    first = found()
    assert descended(first.state, enter("empty", [first])) is None
    monkeypatch.setattr(merkle, "FOUND_MAX", 2)
    for number in files[:3]:
        home.do(SetAttributes(number, 0o600))
    told: list[object] = []
    assert sync(home, away, told=told)
    assert (_listed(home, told), away.view()) == ([ROOT, *files], home.view())
    wanted = next(step for step in told if isinstance(step, ResyncQuery))
    with pytest.raises(BadRequest, match="too many"):
        resync_source.answer(home.state, replace(wanted, suspects=tuple(files)))
