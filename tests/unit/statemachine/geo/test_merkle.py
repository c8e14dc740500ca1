"""The tree of digests: a descent finds exactly what differs, in few questions, and a sync brings only that."""

import stat
from collections.abc import Callable
from typing import Final
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from dwd.geo.core.resync_target import Fetch
from dwd.model.errors import BadRequest
from dwd.model.ids import ROOT, InodeNumber, LogIndex, inode_number
from dwd.model.inode import Inode
from dwd.model.region import ROOT_REALM
from dwd.statemachine.geo import comparison, merkle
from dwd.statemachine.geo.comparison import ComparisonResult
from dwd.statemachine.geo.merkle import FAN_OUT, InodeRange, MerkleDiff, MerkleTree
from dwd.statemachine.schema.commands import MakeNode, SetAttributes, SetXattr
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore
from tests.unit.statemachine.geo.divergence import PLANTS, Plant, another_owner, other_bytes, silently, two_alike
from tests.unit.statemachine.geo.sites import Site, found, listing_sync, ship, sync
from tests.unit.statemachine.volume import FILE

_INODE: Final = Inode(LogIndex(1), ROOT, FILE, 1, 0, 0, 0, 0, 0)
_NUMBERS: Final = st.builds(inode_number, st.integers(0, 14), st.integers(1, 600) | st.integers(1, (1 << 47) - 1))


def _quiet(_: int) -> None:
    """Nobody waits."""


def _owned(owners: dict[InodeNumber, int]) -> State:
    state = State(MemoryStore())
    for number, uid in owners.items():
        state.put_inode(replace(_INODE, number=number, uid=uid))
    state.volume.inodes = len(owners)
    return state


def _descend(ours: State, theirs: State) -> tuple[MerkleDiff, list[tuple[InodeRange, ...]]]:
    """To its end; and all that was asked."""
    descent, trees = (
        MerkleDiff(merkle.lasts(ours) + merkle.lasts(theirs)),
        [MerkleTree(s, {ROOT_REALM}) for s in (ours, theirs)],
    )
    asked = []
    while spans := descent.question:
        asked.append(spans)
        descent.take(*(tree.subtrees(spans, _quiet) for tree in trees))
    return descent, asked


@given(st.dictionaries(_NUMBERS, st.tuples(st.sampled_from([None, 1, 1, 1, 2]), st.sampled_from([None, 1, 1, 1]))))
@settings(max_examples=60, derandomize=True)
def test_exactly_what_differs_is_found(owners: dict[InodeNumber, tuple[int | None, int | None]]) -> None:
    """What is otherwise, what lacks and what is too much, of any region and with any gaps."""
    ours, theirs = (_owned({n: uid for n, both in owners.items() if (uid := both[side])}) for side in (0, 1))
    assert _descend(ours, theirs)[0].found.keys() == {n for n, (here, there) in owners.items() if here != there}


@pytest.mark.parametrize("height", [1, 2, 3])
@pytest.mark.parametrize("differences", [0, 1, 7])
def test_sixteen_times_the_inodes_take_one_question_more(height: int, differences: int) -> None:
    """And each has one span for each difference at most."""
    owners = {InodeNumber(number): 1 for number in range(1, FAN_OUT**height)}
    planted = {InodeNumber(1 + step * (len(owners) // 7)): 2 for step in range(differences)}
    descent, asked = _descend(_owned(owners), _owned(owners | planted))
    assert descent.found.keys() == planted.keys()
    assert len(asked) == (height if differences else 1)
    assert max(map(len, asked)) <= max(1, differences)


def test_rows_are_read_about_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Though only a few subtrees are kept."""
    monkeypatch.setattr(merkle, "_KEPT_MAX", 8)
    owners = {InodeNumber(number): 1 for number in range(1, 5000)}
    monkeypatch.setattr(merkle, "leaf", leaf := Mock(wraps=merkle.leaf))
    assert len(_descend(_owned(owners), _owned(owners | {InodeNumber(777): 2}))[0].found) == 1
    assert leaf.call_count <= 2 * (len(owners) + FAN_OUT**2 + FAN_OUT)


def test_a_descent_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Where all differs it ends with the lowest numbers, and says that there is more."""
    monkeypatch.setattr(merkle, "FOUND_MAX", 100)
    monkeypatch.setattr(merkle, "SPANS_MAX", 3)
    descent, asked = _descend(_owned({}), _owned({InodeNumber(number): 1 for number in range(1, 1000)}))
    assert (sorted(descent.found), descent.is_cut) == (list(range(1, 101)), True)
    assert max(map(len, asked)) == 3


def test_what_is_no_question_or_no_answer_is_refused() -> None:
    """And the descent is where it was."""
    tree, descent = MerkleTree(_owned({ROOT: 1}), {ROOT_REALM}), MerkleDiff([ROOT])
    for spans in ([(ROOT, 1)], [(InodeNumber(0), 0)], [(InodeNumber(0), 99)], descent.question * 257):
        with pytest.raises(BadRequest):
            tree.subtrees(spans, _quiet)
    asked = descent.question
    for theirs in ((), ((b"short",),)):
        with pytest.raises(BadRequest):
            descent.take(tree.subtrees(asked, _quiet), theirs)
    assert descent.question == asked


def test_digests_have_not_changed() -> None:
    """Else merkle.VERSION has to rise; and regions of protocols 6 and 7 compute the flat one themselves."""
    site = found()
    number = site.make(b"f").number
    site.write(number, 3, b"data")
    site.do(SetXattr(number, b"user.a", b"b"))
    (subtree,) = MerkleTree(site.state, {ROOT_REALM}).subtrees([(InodeNumber(0), 2)], _quiet)
    assert (merkle.VERSION, b"".join(subtree).hex()) == (1, "a07f1345c17af328eb631398ed7da374")
    position = comparison.moment(site.state, site.region).position
    ((_, flat),) = comparison.flat_digests(site.state, site.region, position, _quiet)
    assert flat.hex() == "43291a7ed863205ba70703f24f52118fd8b919d1747783882c12c72af9b6acb5"


def test_how_bytes_are_stored_is_no_difference() -> None:
    """In one extent or several, inline or in segments; a hole is one."""
    whole, cut, holed = sites = found(), found(), found()
    (number,) = {site.make(b"f").number for site in sites}
    whole.write(number, 0, b"abcdef")
    for site, second in ((cut, 3), (holed, 4)):
        site.write(number, 0, b"abc", inline=True)
        site.write(number, second, b"abcdef"[second:])
    assert not _descend(whole.state, cut.state)[0].found
    assert _descend(whole.state, holed.state)[0].found.keys() == {number}


def _verdict(home: Site, away: Site) -> ComparisonResult:
    """Of two that stand still."""
    descent = _descend(away.state, home.state)[0]
    here, there = (comparison.look(s.state, home.region, descent.found, with_paths=False) for s in (away, home))
    return comparison.judge(away.state, descent.found, (here.moment, there.moment), (here, there, here))


def _fetched(told: list[object]) -> set[InodeNumber]:
    return {number for step in told if isinstance(step, Fetch) for number, _, _ in step.pieces}


@pytest.mark.parametrize("plant", PLANTS, ids=lambda plant: plant.__name__)
def test_only_what_differs_is_sent_again(plant: Callable[[Site, InodeNumber], Plant]) -> None:
    """Indices know nothing of it; bytes come only of a file that lacks, or whose size, time or holes are others."""
    home, away, files = two_alike()
    planted = plant(away, files[1])
    verdict = _verdict(home, away)
    assert verdict.differing == verdict.mendable == planted.differing
    told: list[object] = []
    assert sync(home, away, told=told, doubts=verdict.doubts)
    assert _fetched(told) == planted.fetched
    assert away.view() == home.view()
    away.check()


@pytest.mark.parametrize("is_remembered", [True, False])
def test_mending_is_broken_off_at_any_step(is_remembered: bool) -> None:
    """It goes on; or, where another node leads by then, the comparison behind the sync finds what is left."""
    steps, is_over = 0, False
    while not is_over:
        home, away, files = two_alike()
        for plant, number in zip(PLANTS, files, strict=False):
            plant(away, number)
        doubts = _verdict(home, away).doubts
        is_over, steps = listing_sync(home, away, steps, doubts), steps + 1
        assert listing_sync(home, away, doubts=doubts if is_remembered else None)
        if not is_remembered:
            assert listing_sync(home, away, doubts=_verdict(home, away).doubts)
        assert away.view() == home.view(), steps
        away.check()


def test_an_inode_of_another_kind_is_found_and_left() -> None:
    """The command that would put it is refused, and no sync would ever end."""
    home, away, files = two_alike()
    away.state.put_inode(replace(away.inode(files[0]), mode=0o10644))
    assert _verdict(home, away) == ComparisonResult(frozenset({files[0]}))


def test_a_file_that_comes_and_goes_is_no_difference() -> None:
    """Made there or here, it is in one tree only, and in only one of our two looks."""
    site = found()
    number = site.make(b"f").number
    has = comparison.look(site.state, site.region, [number], with_paths=False)
    lacks, digest, began = replace(has, leaves=()), has.leaves[0].digest, (has.moment, has.moment)
    for digests, looks in (
        ((merkle.NOTHING, digest), (has, has, lacks)),
        ((digest, merkle.NOTHING), (has, lacks, lacks)),
    ):
        assert comparison.judge(site.state, {number: digests}, began, looks) == ComparisonResult(left_out=1)


def test_a_digest_is_no_longer_than_one() -> None:
    """Those of inodes are held to the end: each answer of a hostile home would have left megabytes."""
    descent = MerkleDiff([ROOT])
    with pytest.raises(BadRequest, match="digest"):
        descent.take([(merkle.NOTHING,) * FAN_OUT], [(bytes(17),) * FAN_OUT])
    assert not descent.found


def test_a_span_that_differs_in_no_part_is_refused() -> None:
    """A home that answers so would keep a descent going through all numbers there are."""
    descent, empty = MerkleDiff([InodeNumber(200)]), (merkle.NOTHING,) * FAN_OUT
    descent.take([empty], [(b"x",) * FAN_OUT])
    with pytest.raises(BadRequest, match="none of its children do"):
        descent.take([empty] * FAN_OUT, [empty] * FAN_OUT)


def test_mending_does_not_hide_the_wrong_bytes_of_a_file_that_was_left_out() -> None:
    """With the home's time of modification it would look right for ever."""
    home, away, files = two_alike()
    other_bytes(away, files[1])
    another_owner(away, files[2])
    descent, began = (
        _descend(away.state, home.state)[0],
        [comparison.moment(s.state, home.region) for s in (away, home)],
    )
    home.do(SetAttributes(files[1], mode=0o600))
    ship(home, away)
    here, there = (comparison.look(s.state, home.region, descent.found, with_paths=False) for s in (away, home))
    verdict = comparison.judge(away.state, descent.found, (began[0], began[1]), (here, there, here))
    assert verdict.differing == {files[2]}
    assert listing_sync(home, away, doubts=verdict.doubts)
    assert _verdict(home, away).doubts.content == {files[1]}


def test_mending_after_a_cut_descent_leaves_no_name_of_what_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Though its directory was not found any more."""
    home, away, files = two_alike()
    directory = home.make(b"d", mode=stat.S_IFDIR | 0o755).number
    ship(home, away)
    silently(away, MakeNode(directory, b"extra", away.next_number, FILE, 0, 0))
    another_owner(away, files[0])
    monkeypatch.setattr(merkle, "FOUND_MAX", 1)
    assert sync(home, away, doubts=_verdict(home, away).doubts)
    assert away.view() == home.view()
    away.check()
