"""Three regions change one tree, hear of each other in any causal order, and come to the same, with nothing lost.

DWFS_HISTORIES=20000 runs so many histories from seeds, all interleavings of three changes in each of two regions, and
all histories of four changes in two and three.
"""

import random
from collections.abc import Callable, Iterator
from itertools import combinations, islice, product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dwd.model.ids import ROOT
from dwd.model.invariants import InvariantViolated
from dwd.model.protection import Protection
from dwd.statemachine.geo import commutativity, merge, resolution
from dwd.statemachine.namespace.queries import lookup
from dwd.statemachine.schema.commands import MakeNode, Operation, RemoveDirectory, Rename, SetPolicy, Unlink
from dwd.statemachine.schema.outcomes import Done
from tests.harness.sizes import size
from tests.unit.statemachine.geo.merging_histories import Choose, run, run_rough
from tests.unit.statemachine.geo.merging_sites import DIRECTORY, FILE, Site, exchange, make, sites, write

HISTORIES = size(20, 60, "DWFS_HISTORIES")
IS_LONG = HISTORIES > 60
STEPS = 14
_Move = tuple[int, int, frozenset[int]]  # a region, a kind of change, and which earlier moves it has heard of


@given(st.data())
@settings(max_examples=size(10, 40), deadline=None, derandomize=True)
def test_any_history(data: st.DataObject) -> None:
    """Commands, deliveries, repetitions, crashes and what regions do for themselves, with clocks that disagree."""
    run(lambda below: data.draw(st.integers(0, below - 1)), STEPS)


def test_histories_from_seeds() -> None:
    """Longer ones, which nobody shrinks: the seed is the way back."""
    _histories(HISTORIES)


@given(st.data())
@settings(max_examples=size(10, 40), deadline=None, derandomize=True)
def test_any_rough_history(data: st.DataObject) -> None:
    """With clocks that are an hour wrong, whole syncs, and a region that is expelled and comes back."""
    run_rough(lambda below: data.draw(st.integers(0, below - 1)), STEPS)


def test_rough_histories_from_seeds() -> None:
    """Longer ones."""
    _histories(HISTORIES, run_rough)


def test_a_removal_that_came_to_nothing_where_it_was_seen() -> None:
    """With a third region's earlier change it does remove the file: what was written to that since must stay."""
    run_rough(random.Random(2968).randrange, 2 * STEPS)


def test_two_names_that_become_one() -> None:
    """One region links a file where another moves it, and removes that link again: it was not meant to be the last."""
    run_rough(random.Random(5655).randrange, 2 * STEPS)


def test_a_later_change_does_not_keep_what_stood_beside() -> None:
    """Else it stays only in the region that had that change first."""
    run_rough(random.Random(11303).randrange, 2 * STEPS)


def test_what_comes_again_has_lost_its_bytes() -> None:
    """All regions had it, so its segment was collected."""
    run_rough(random.Random(449).randrange, 40)


def test_a_write_is_taken_back_for_which_its_file_was_made() -> None:
    """There is no earlier inode that says how long the file was: it was empty."""
    run_rough(random.Random(627).randrange, 60)


@pytest.mark.parametrize(("play", "seed"), [(run, 2901), (run, 3553), (run_rough, 2070)])
def test_a_policy_comes_back_with_its_directory(play: Callable[[Choose, int], object], seed: int) -> None:
    """The removal is taken back, and before that the making was: the inode must say again what the policy says."""
    play(random.Random(seed).randrange, 2 * STEPS)


def test_a_policy_that_comes_back_does_not_replace_a_later_one() -> None:
    """The directory was there again, for somebody had put something into it."""
    one, two, three = every = sites(3)
    directory = make(one, b"d", 1, DIRECTORY)
    exchange(every, 2)
    one.do(SetPolicy(directory, Protection(1, 1)), 3)
    make(three, b"earliest", 4, parent=directory)
    one.do(RemoveDirectory(ROOT, b"d"), 5)
    make(two, b"f", 6, parent=directory)
    one.fetch(two, 7)
    one.do(SetPolicy(directory, Protection(2, 2)), 8)
    one.fetch(three, 9)
    assert one.state.inode(directory).protection == Protection(2, 2)
    one.check()


def _histories(number: int, play: Callable[[Choose, int], object] = run) -> None:
    for seed in range(number):
        try:
            play(random.Random(seed).randrange, 2 * STEPS)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise


def _change(site: Site, kind: int) -> Operation | None:
    """One of a few changes that get in each other's way; None: it means nothing here."""
    directory, file = lookup(site.state, ROOT, b"d"), lookup(site.state, ROOT, b"f")
    if kind == 0:
        return MakeNode(ROOT, b"f", site.next_number(), FILE, 0, 0) if file is None else Unlink(ROOT, b"f")
    if kind == 1:
        return MakeNode(ROOT, b"d", site.next_number(), DIRECTORY, 0, 0) if directory is None else None
    if kind == 2 and directory is not None:
        return Rename(ROOT, b"f", directory.number, b"f") if file is not None else RemoveDirectory(ROOT, b"d")
    if kind == 3 and file is not None and file.is_regular:
        return write(file.number, 0, b"%d" % site.number, inline=True)
    return None


def _interleavings(each: int) -> Iterator[tuple[int, ...]]:
    """In which order two regions make so many changes each."""
    for first in combinations(range(2 * each), each):
        yield tuple(0 if place in first else 1 for place in range(2 * each))


def test_every_interleaving_of_a_few_changes() -> None:
    """Two regions, with nothing heard in between, or one of them having heard of all halfway."""
    each = 3 if IS_LONG else 2
    for order in _interleavings(each):
        for kinds in islice(product(range(4), repeat=2 * each), 0, None, size(11, 1)):
            for hears in (None, 0, 1):
                _play(order, kinds, hears)


def _play(order: tuple[int, ...], kinds: tuple[int, ...], hears: int | None) -> None:
    both = sites(2)
    make(both[0], b"f", 1)
    exchange(both, 2)
    for at, (who, kind) in enumerate(zip(order, kinds, strict=True)):
        if hears is not None and at == len(order) // 2:
            both[hears].fetch(both[1 - hears], 3)
        operation = _change(both[who], kind)
        if operation is not None:
            both[who].outcome(operation, 3 + at)
    exchange(both, 20)
    assert both[0].tree() == both[1].tree(), (order, kinds, hears)
    for site in both:
        site.check()


@pytest.mark.parametrize("regions", [2, 3])
def test_every_history_of_a_few_changes(regions: int) -> None:
    """Each change in any region, of any kind, and with anything heard before it that can be: up to four, if long."""
    count = _explore(regions, (), 4 if IS_LONG else 2)
    print(f"{count} histories of {regions} regions")  # noqa: T201 - for who runs the long form


def _explore(regions: int, moves: tuple[_Move, ...], left: int) -> int:
    """Check these moves, and all that can follow; how many histories that were."""
    every = _after(regions, moves)
    if every is None:
        return 0
    exchange(every, 20)
    for site in every:
        assert site.tree() == every[0].tree(), moves
        site.check()
    return 1 + sum(_explore(regions, (*moves, move), left - 1) for move in _moves(regions, moves) if left)


def _moves(regions: int, before: tuple[_Move, ...]) -> Iterator[_Move]:
    """Who knows a change knows all that its region knew, and everybody knows his own."""
    sets = (frozenset(one) for size in range(len(before) + 1) for one in combinations(range(len(before)), size))
    for known, who in product(sets, range(regions)):
        if all(its <= known if at in known else maker != who for at, (maker, _, its) in enumerate(before)):
            yield from ((who, kind, known) for kind in range(4))


def _after(regions: int, moves: tuple[_Move, ...]) -> list[Site] | None:
    """The regions when all were made; None: the last means nothing."""
    every = sites(regions)
    make(every[0], b"f", 1)
    exchange(every, 2)
    heard: list[frozenset[int]] = [frozenset()] * regions
    for at, (who, kind, known) in enumerate(moves):
        for earlier in sorted(known - heard[who]):
            assert every[who].fetch(every[moves[earlier][0]], 3 + at, 1) == 1
        heard[who] = known | {at}
        operation = _change(every[who], kind)
        if operation is None or not isinstance(every[who].outcome(operation, 3 + at), Done):
            return None
    return every


def _nothing(*_: object, **__: object) -> bool:
    return False


def _all_seen(*_: object) -> bool:
    return True


@pytest.mark.parametrize(
    ("where", "name", "bug"),
    [
        (merge, "_keep_ours", _nothing),  # what a region says for itself is lost
        (commutativity, "entangled", lambda *_: set()),  # what comes late goes behind all
        (resolution.ChangeResolver, "_saw", _all_seen),  # nobody is ever taken by surprise
        (resolution.ChangeResolver, "_has_news", _nothing),  # what is removed takes along what was written to it
        (resolution.ChangeResolver, "_keep_beside", lambda *_: 0),  # what lost is not kept
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bugs_are_found(monkeypatch: pytest.MonkeyPatch, where: object, name: str, bug: Callable[..., object]) -> None:
    """Each of these, put in by hand, breaks one of the first histories."""
    monkeypatch.setattr(where, name, bug)
    with pytest.raises((AssertionError, InvariantViolated)):
        _histories(HISTORIES)
