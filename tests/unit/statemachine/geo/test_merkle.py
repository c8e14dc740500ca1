"""A Merkle diff finds exactly the differing inodes in few round trips, and a resync transfers only those."""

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
from tests.harness.sizes import size
from tests.unit.statemachine.geo.divergence import (
    DIVERGENCE_FAULTS,
    InjectedDivergence,
    apply_unshipped,
    change_owner,
    overwrite_data,
    synced_pair,
)
from tests.unit.statemachine.geo.sites import Site, create_first_region, listing_sync, ship, sync
from tests.unit.statemachine.volume import FILE

_INODE: Final = Inode(LogIndex(1), ROOT, FILE, 1, 0, 0, 0, 0, 0)
_NUMBERS: Final = st.builds(inode_number, st.integers(0, 14), st.integers(1, 600) | st.integers(1, (1 << 47) - 1))


def _no_progress(_: int) -> None:
    """Ignore progress reports."""


def _state_with_owners(owners: dict[InodeNumber, int]) -> State:
    state = State(MemoryStore())
    for number, uid in owners.items():
        state.put_inode(replace(_INODE, number=number, uid=uid))
    state.volume.inodes = len(owners)
    return state


def _diff(ours: State, theirs: State) -> tuple[MerkleDiff, list[tuple[InodeRange, ...]]]:
    """Run a Merkle diff to completion and return it with all its queries."""
    diff, trees = (
        MerkleDiff(merkle.lasts(ours) + merkle.lasts(theirs)),
        [MerkleTree(s, {ROOT_REALM}) for s in (ours, theirs)],
    )
    queries = []
    while spans := diff.question:
        queries.append(spans)
        diff.take(*(tree.subtrees(spans, _no_progress) for tree in trees))
    return diff, queries


@given(st.dictionaries(_NUMBERS, st.tuples(st.sampled_from([None, 1, 1, 1, 2]), st.sampled_from([None, 1, 1, 1]))))
@settings(max_examples=size(20, 60), derandomize=True)
def test_a_diff_finds_exactly_the_differing_inodes(owners: dict[InodeNumber, tuple[int | None, int | None]]) -> None:
    """Changed, missing and extra inodes are found, for any region's numbers and with any gaps."""
    ours, theirs = (
        _state_with_owners({n: uid for n, both in owners.items() if (uid := both[side])}) for side in (0, 1)
    )
    assert _diff(ours, theirs)[0].found.keys() == {n for n, (local, remote) in owners.items() if local != remote}


@pytest.mark.parametrize("height", [1, 2, 3])
@pytest.mark.parametrize("differences", [0, 1, 7])
def test_sixteen_times_the_inodes_take_one_more_round_trip(height: int, differences: int) -> None:
    """Each query has at most one span per difference."""
    owners = {InodeNumber(number): 1 for number in range(1, FAN_OUT**height)}
    injected = {InodeNumber(1 + step * (len(owners) // 7)): 2 for step in range(differences)}
    diff, queries = _diff(_state_with_owners(owners), _state_with_owners(owners | injected))
    assert diff.found.keys() == injected.keys()
    assert len(queries) == (height if differences else 1)
    assert max(map(len, queries)) <= max(1, differences)


def test_rows_are_read_about_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds even though only a few subtrees are cached."""
    monkeypatch.setattr(merkle, "_CACHED_MAX", 8)
    owners = {InodeNumber(number): 1 for number in range(1, 5000)}
    monkeypatch.setattr(merkle, "leaf", leaf := Mock(wraps=merkle.leaf))
    assert len(_diff(_state_with_owners(owners), _state_with_owners(owners | {InodeNumber(777): 2}))[0].found) == 1
    assert leaf.call_count <= 2 * (len(owners) + FAN_OUT**2 + FAN_OUT)


def test_a_diff_is_truncated_at_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """If everything differs, it returns the lowest inode numbers and reports the truncation."""
    monkeypatch.setattr(merkle, "FOUND_MAX", 100)
    monkeypatch.setattr(merkle, "SPANS_MAX", 3)
    diff, queries = _diff(
        _state_with_owners({}), _state_with_owners({InodeNumber(number): 1 for number in range(1, 1000)})
    )
    assert (sorted(diff.found), diff.is_cut) == (list(range(1, 101)), True)
    assert max(map(len, queries)) == 3


def test_malformed_diff_queries_and_replies_are_refused() -> None:
    """The diff's state is unchanged afterwards."""
    tree, diff = MerkleTree(_state_with_owners({ROOT: 1}), {ROOT_REALM}), MerkleDiff([ROOT])
    for spans in ([(ROOT, 1)], [(InodeNumber(0), 0)], [(InodeNumber(0), 99)], diff.question * 257):
        with pytest.raises(BadRequest):
            tree.subtrees(spans, _no_progress)
    queries = diff.question
    for theirs in ((), ((b"short",),)):
        with pytest.raises(BadRequest):
            diff.take(tree.subtrees(queries, _no_progress), theirs)
    assert diff.question == queries


def test_digests_have_not_changed() -> None:
    """A change requires raising merkle.VERSION. Regions with protocols 6 and 7 compute the flat digest themselves."""
    site = create_first_region()
    number = site.make(b"f").number
    site.write(number, 3, b"data")
    site.do(SetXattr(number, b"user.a", b"b"))
    (subtree,) = MerkleTree(site.state, {ROOT_REALM}).subtrees([(InodeNumber(0), 2)], _no_progress)
    assert (merkle.VERSION, b"".join(subtree).hex()) == (1, "a07f1345c17af328eb631398ed7da374")
    position = comparison.replication_position(site.state, site.region).position
    ((_, flat),) = comparison.flat_digests(site.state, site.region, position, _no_progress)
    assert flat.hex() == "43291a7ed863205ba70703f24f52118fd8b919d1747783882c12c72af9b6acb5"


def test_the_digest_ignores_how_data_is_stored() -> None:
    """Extent boundaries and inline storage make no difference, but a hole does."""
    contiguous, split, sparse = sites = create_first_region(), create_first_region(), create_first_region()
    (number,) = {site.make(b"f").number for site in sites}
    contiguous.write(number, 0, b"abcdef")
    for site, second in ((split, 3), (sparse, 4)):
        site.write(number, 0, b"abc", inline=True)
        site.write(number, second, b"abcdef"[second:])
    assert not _diff(contiguous.state, split.state)[0].found
    assert _diff(contiguous.state, sparse.state)[0].found.keys() == {number}


def _compare(primary: Site, secondary: Site) -> ComparisonResult:
    """Compare two regions that are not changing."""
    diff = _diff(secondary.state, primary.state)[0]
    local, remote = (
        comparison.sample_leaves(s.state, primary.region, diff.found, with_paths=False) for s in (secondary, primary)
    )
    return comparison.classify_differences(
        secondary.state, diff.found, (local.moment, remote.moment), (local, remote, local)
    )


def _fetched(executed: list[object]) -> set[InodeNumber]:
    return {number for step in executed if isinstance(step, Fetch) for number, _, _ in step.pieces}


@pytest.mark.parametrize("inject", DIVERGENCE_FAULTS, ids=lambda inject: inject.__name__)
def test_repair_transfers_only_the_differences(inject: Callable[[Site, InodeNumber], InjectedDivergence]) -> None:
    """Log indexes do not show the fault. Data is fetched only for missing files or a wrong size, mtime or hole."""
    primary, secondary, files = synced_pair()
    injected = inject(secondary, files[1])
    result = _compare(primary, secondary)
    assert result.differing == result.repairable == injected.differing
    executed: list[object] = []
    assert sync(primary, secondary, executed=executed, suspects=result.suspects)
    assert _fetched(executed) == injected.fetched
    assert secondary.view() == primary.view()
    secondary.check()


@pytest.mark.parametrize("is_remembered", [True, False])
def test_an_interrupted_repair_converges_from_any_step(is_remembered: bool) -> None:
    """It resumes, or after a leader change the comparison that follows the resync finds the rest."""
    steps, is_finished = 0, False
    while not is_finished:
        primary, secondary, files = synced_pair()
        for inject, number in zip(DIVERGENCE_FAULTS, files, strict=False):
            inject(secondary, number)
        suspects = _compare(primary, secondary).suspects
        is_finished, steps = listing_sync(primary, secondary, steps, suspects), steps + 1
        assert listing_sync(primary, secondary, suspects=suspects if is_remembered else None)
        if not is_remembered:
            assert listing_sync(primary, secondary, suspects=_compare(primary, secondary).suspects)
        assert secondary.view() == primary.view(), steps
        secondary.check()


def test_an_inode_of_another_type_is_reported_but_not_repaired() -> None:
    """The command to replace it would be refused, so the resync would never finish."""
    primary, secondary, files = synced_pair()
    secondary.state.put_inode(replace(secondary.inode(files[0]), mode=0o10644))
    assert _compare(primary, secondary) == ComparisonResult(frozenset({files[0]}))


def test_a_short_lived_file_is_not_a_difference() -> None:
    """Whichever side created it, it is in only one tree and in only one of the two local samples."""
    site = create_first_region()
    number = site.make(b"f").number
    present = comparison.sample_leaves(site.state, site.region, [number], with_paths=False)
    absent, digest, start_positions = (
        replace(present, leaves=()),
        present.leaves[0].digest,
        (present.moment, present.moment),
    )
    for digests, samples in (
        ((merkle.NOTHING, digest), (present, present, absent)),
        ((digest, merkle.NOTHING), (present, absent, absent)),
    ):
        assert comparison.classify_differences(
            site.state, {number: digests}, start_positions, samples
        ) == ComparisonResult(left_out=1)


def test_an_oversized_digest_is_refused() -> None:
    """Inode digests are held until the end, so each reply of a hostile primary could pin megabytes."""
    diff = MerkleDiff([ROOT])
    with pytest.raises(BadRequest, match="digest"):
        diff.take([(merkle.NOTHING,) * FAN_OUT], [(bytes(17),) * FAN_OUT])
    assert not diff.found


def test_a_differing_span_without_a_differing_child_is_refused() -> None:
    """Otherwise a primary could keep a diff running through the whole inode number space."""
    diff, empty = MerkleDiff([InodeNumber(200)]), (merkle.NOTHING,) * FAN_OUT
    diff.take([empty], [(b"x",) * FAN_OUT])
    with pytest.raises(BadRequest, match="none of its children do"):
        diff.take([empty] * FAN_OUT, [empty] * FAN_OUT)


def test_repair_does_not_mask_the_corrupt_data_of_a_skipped_file() -> None:
    """With the primary's mtime, the file would look correct forever."""
    primary, secondary, files = synced_pair()
    overwrite_data(secondary, files[1])
    change_owner(secondary, files[2])
    diff, start_positions = (
        _diff(secondary.state, primary.state)[0],
        [comparison.replication_position(s.state, primary.region) for s in (secondary, primary)],
    )
    primary.do(SetAttributes(files[1], mode=0o600))
    ship(primary, secondary)
    local, remote = (
        comparison.sample_leaves(s.state, primary.region, diff.found, with_paths=False) for s in (secondary, primary)
    )
    result = comparison.classify_differences(
        secondary.state, diff.found, (start_positions[0], start_positions[1]), (local, remote, local)
    )
    assert result.differing == {files[2]}
    assert listing_sync(primary, secondary, suspects=result.suspects)
    assert _compare(primary, secondary).suspects.content == {files[1]}


def test_repair_after_a_truncated_diff_leaves_no_dangling_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds even though the diff stopped before it reached the directory."""
    primary, secondary, files = synced_pair()
    directory = primary.make(b"d", mode=stat.S_IFDIR | 0o755).number
    ship(primary, secondary)
    apply_unshipped(secondary, MakeNode(directory, b"extra", secondary.next_number, FILE, 0, 0))
    change_owner(secondary, files[0])
    monkeypatch.setattr(merkle, "FOUND_MAX", 1)
    assert sync(primary, secondary, suspects=_compare(primary, secondary).suspects)
    assert secondary.view() == primary.view()
    secondary.check()
