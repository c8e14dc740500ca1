"""Conversion plans cover exactly the scope of a policy, in bounded steps, while the tree keeps changing."""

from collections.abc import Sequence

import pytest

from dwd.model.ids import ROOT, InodeNumber, SegmentId
from dwd.model.inode import Inode
from dwd.model.limits import SEGMENT_BYTES_MAX, SEGMENT_RANGES_MAX
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.statemachine.schema.commands import (
    FileData,
    RemoveDirectory,
    Rename,
    SetPolicy,
    SetProtection,
    StoreData,
    Unlink,
)
from dwd.storage.maintenance.core.conversion_plan import (
    Estimate,
    Position,
    begin,
    estimate,
    plan_conversion,
    plan_misfits,
    plan_policy_walk,
    plan_upgrade,
)
from tests.unit.statemachine.volume import DIRECTORY, LINK, MIRROR, NONE, RS, Volume
from tests.unit.storage.maintenance.core.compaction import perform


def tree(volume: Volume, width: int = 3, depth: int = 3, parent: InodeNumber = ROOT) -> list[InodeNumber]:
    """Create nested directories, each with an empty and a non-empty file, and return their inode numbers."""
    made: list[InodeNumber] = []
    for i in range(width if depth else 0):
        directory = volume.make(b"d%d" % i, DIRECTORY, parent).number
        full = volume.make(b"full", parent=directory).number
        volume.write(full, 0, b"bytes", inline=i == 1)
        made += [directory, full, volume.make(b"empty", parent=directory).number]
        volume.make(b"link", LINK, directory)
        made += tree(volume, width, depth - 1, directory)
    return made


def walk(volume: Volume, root: InodeNumber, limit: int) -> tuple[int, set[InodeNumber]]:
    """Execute one pass, and return the number of inodes changed and the set of files visited."""
    pending, changed, files, steps = begin(root), 0, set[InodeNumber](), 0
    while pending:
        step = plan_policy_walk(volume.state, root, pending, limit, NONE)
        assert len(step.changes) <= limit
        assert len(step.files) <= limit
        for change in step.changes:
            volume.do(change)
        changed += len(step.changes)
        files |= set(step.files)
        pending = step.pending
        steps += 1
        assert steps < 1000
    return changed, files


def convert(volume: Volume, files: Sequence[InodeNumber], default: Protection = NONE) -> list[int]:
    """Execute all plans for `files`, and return the length of each new segment."""
    position: Position | None = (0, 0)
    lengths: list[int] = []
    while position is not None:
        step = plan_conversion(volume.state, files, position, default)
        if step.plan.moves:
            assert step.plan.bytes <= SEGMENT_BYTES_MAX
            assert perform(volume, step.plan) == len(step.plan.moves)
            lengths.append(step.plan.bytes)
        position = step.following
    return lengths


def segment_of(volume: Volume, number: InodeNumber) -> Segment:
    """Return the segment that holds the first extent of a file."""
    extent = volume.state.find_extent(number, 0)
    found = None if extent is None else volume.state.find_segment(extent.segment)
    assert found is not None
    return found


@pytest.mark.parametrize("limit", [1, 2, 5, 7, 1000])
def test_a_walk_changes_every_descendant_exactly_once(volume: Volume, limit: int) -> None:
    """For any step size, every file with data is also returned for conversion."""
    below = tree(volume)
    volume.do(SetPolicy(ROOT, RS))
    changed, files = walk(volume, ROOT, limit)
    assert changed == len(below)
    assert {volume.inode(number).protection for number in below} == {RS}
    assert files == {number for number in below if volume.inode(number).allocated}
    assert walk(volume, ROOT, limit)[0] == 0


def test_a_large_directory_is_walked_in_several_steps(volume: Volume) -> None:
    """Each step resumes from a directory cookie."""
    top = volume.make(b"top", DIRECTORY).number
    inside = [volume.make(b"%d" % i, parent=top).number for i in range(700)]
    volume.do(SetPolicy(top, RS))
    assert walk(volume, top, 100)[0] == 700
    assert {volume.inode(number).protection for number in inside} == {RS}


def test_a_walk_skips_subtrees_with_their_own_policy(volume: Volume) -> None:
    """Inodes outside the root are not changed either."""
    top, sibling = volume.make(b"top", DIRECTORY).number, volume.make(b"beside", DIRECTORY).number
    below, outside = tree(volume, 2, 2, top), tree(volume, 1, 1, sibling)
    own_directory, own_file = below[0], below[-1]
    volume.do(SetPolicy(own_directory, MIRROR))
    volume.do(SetPolicy(own_file, MIRROR))
    walk(volume, own_directory, 100)
    kept = {number: volume.inode(number) for number in below if volume.inode(number).protection == MIRROR}
    volume.do(SetPolicy(top, RS))
    walk(volume, top, 100)
    assert len(kept) > 5
    assert {number: volume.inode(number) for number in kept} == kept
    assert {volume.inode(n).protection for n in below if n not in kept} == {RS}
    assert {volume.inode(n).protection for n in outside} == {None}


def test_a_walk_rooted_at_a_file_returns_only_that_file(volume: Volume) -> None:
    """SetPolicy already changed the inode, so only its data needs conversion. A deleted file needs no work."""
    full, empty = volume.make(b"full").number, volume.make(b"empty").number
    volume.write(full, 0, b"bytes")
    volume.do(SetPolicy(full, RS))
    assert walk(volume, full, 10) == (0, {full})
    assert walk(volume, empty, 10) == (0, set())
    assert walk(volume, InodeNumber(99), 10) == (0, set())


def test_a_walk_skips_directories_moved_out_or_removed(volume: Volume) -> None:
    """The second pass finds directories that were moved in."""
    top, outside = volume.make(b"top", DIRECTORY).number, volume.make(b"away", DIRECTORY).number
    moved, removed = volume.make(b"moved", DIRECTORY, top).number, volume.make(b"removed", DIRECTORY, top).number
    file = volume.make(b"file", parent=moved).number
    late = volume.make(b"late", DIRECTORY).number
    below = volume.make(b"below", parent=late).number
    volume.do(SetPolicy(top, RS))
    step = plan_policy_walk(volume.state, top, begin(top), 2, NONE)
    for change in step.changes:
        volume.do(change)
    volume.do(Rename(top, b"moved", outside, b"moved"))
    volume.do(RemoveDirectory(top, b"removed"))
    volume.do(Rename(ROOT, b"late", top, b"late"))
    assert {number for number, _ in step.pending} == {moved, removed}
    next_step = plan_policy_walk(volume.state, top, step.pending, 100, NONE)
    assert (next_step.changes, next_step.pending) == ((), ())
    assert volume.inode(file).protection is None
    assert walk(volume, top, 100)[0] == 2
    assert volume.inode(below).protection == RS


def test_a_walk_skips_a_subtree_that_got_a_policy_during_the_pass(volume: Volume) -> None:
    """This applies to directories that were already queued for listing."""
    top = volume.make(b"top", DIRECTORY).number
    middle = volume.make(b"middle", DIRECTORY, top).number
    lower = volume.make(b"lower", DIRECTORY, middle).number
    file = volume.make(b"file", parent=lower).number
    volume.do(SetPolicy(top, RS))
    pending = plan_policy_walk(volume.state, top, begin(top), 1, NONE).pending
    pending = plan_policy_walk(volume.state, top, pending, 1, NONE).pending
    assert pending == ((lower, 0),)
    volume.do(SetPolicy(middle, MIRROR))
    assert plan_policy_walk(volume.state, top, pending, 10, NONE).changes == ()
    assert volume.inode(file).protection is None


def test_a_planned_change_does_not_apply_to_a_file_moved_since(volume: Volume) -> None:
    """The file keeps the protection that it inherited at its new location."""
    top = volume.make(b"top", DIRECTORY).number
    file = volume.make(b"file", parent=top).number
    volume.do(SetPolicy(top, RS))
    (change,) = plan_policy_walk(volume.state, top, begin(top), 10, NONE).changes
    volume.do(Rename(top, b"file", ROOT, b"file"))
    volume.do(change)
    assert volume.inode(file).protection is None


def test_small_files_share_segments(volume: Volume) -> None:
    """Data of many files goes into one segment. Inline data is left to the compactor. File contents are unchanged."""
    files = [volume.make(b"%d" % i).number for i in range(20)]
    for number in files:
        volume.write(number, 0, b"bytes of %d" % number)
        volume.write(number, 100, b"inline", inline=True)
        volume.do(SetProtection(number, RS))
    before = [volume.read(number) for number in files]
    assert len(convert(volume, files)) == 1
    assert len({segment_of(volume, number).id for number in files}) == 1
    assert segment_of(volume, files[0]).protection == RS
    assert [volume.read(number) for number in files] == before
    assert convert(volume, files) == []


def test_a_large_file_is_converted_one_segment_at_a_time(volume: Volume) -> None:
    """Extents that already have the right protection stay in place."""
    file = volume.make(b"file").number
    size = SEGMENT_BYTES_MAX // 2 + 1
    for i in range(4):
        volume.write(file, i * size, bytes([i]) * size)
    done = volume.segment(b"x" * size, RS)
    volume.store_whole(file, done, 4 * size)
    volume.do(SetProtection(file, RS))
    before = volume.read(file)
    assert convert(volume, [file]) == [size] * 4
    assert volume.read(file) == before
    assert volume.state.find_segment(done.id) is not None
    assert {segment.protection for segment in volume.state.segments(b"S")} == {RS}


def test_a_plan_scans_and_moves_a_bounded_number_of_extents(volume: Volume) -> None:
    """The limit is the number of ranges that fit in one command."""
    file, other = volume.make(b"file").number, volume.make(b"other").number
    pieces = 2 * SEGMENT_RANGES_MAX + 10
    for first in range(0, pieces, 4000):
        count = min(4000, pieces - first)
        ranges = tuple((2 * (first + i), 1, i) for i in range(count))
        volume.do(StoreData(volume.segment(bytes(count)), (FileData(file, ranges),)))
    volume.write(other, 0, b"bytes")
    step = plan_conversion(volume.state, [file, other], (0, 0), NONE)
    assert step.plan.moves == ()
    assert step.following == (0, 2 * SEGMENT_RANGES_MAX - 1)
    for number in (file, other):
        volume.do(SetProtection(number, RS))
    assert convert(volume, [file, other]) == [SEGMENT_RANGES_MAX, SEGMENT_RANGES_MAX, 15]


def test_files_with_different_protections_do_not_share_a_segment(volume: Volume) -> None:
    """Files without a protection of their own use the volume default."""
    files = [volume.make(b"%d" % i).number for i in range(3)]
    for number, wanted in zip(files, (None, None, RS), strict=True):
        volume.write(number, 0, b"bytes")
        volume.do(SetProtection(number, wanted))
    assert convert(volume, files, MIRROR) == [10, 5]
    assert [segment_of(volume, number).protection for number in files] == [MIRROR, MIRROR, RS]
    assert convert(volume, [], MIRROR) == []


def test_an_upgrade_rewrites_a_fallback_segment_as_intended(volume: Volume) -> None:
    """All live data is rewritten. A conversion treats the segment as if it already had the intended protection."""
    first, second = volume.make(b"one").number, volume.make(b"two").number
    segment = volume.segment(b"0123456789", MIRROR, wanted=RS)
    volume.do(StoreData(segment, (FileData(first, ((0, 5, 0),)), FileData(second, ((0, 5, 5),)))))
    for number in (first, second):
        volume.do(SetProtection(number, RS))
    volume.write(first, 0, b"new")
    assert convert(volume, [second]) == []
    found = volume.state.find_segment(segment.id)
    assert found is not None
    assert found.meant == RS
    plan = plan_upgrade(volume.state, found)
    assert (plan.protection, plan.bytes) == (RS, 7)
    perform(volume, plan)
    assert volume.state.find_segment(segment.id) is None
    assert (volume.read(first), volume.read(second)) == (b"new34", b"56789")


def test_misfit_extents_are_planned_one_protection_at_a_time(volume: Volume) -> None:
    """Files that were renamed under another policy are found through their segment."""
    files = [volume.make(b"%d" % i).number for i in range(4)]
    segment = volume.segment(bytes(40))
    volume.do(StoreData(segment, tuple(FileData(n, ((0, 10, 10 * i),)) for i, n in enumerate(files))))
    for number, wanted in zip(files, (None, RS, MIRROR, RS), strict=True):
        volume.do(SetProtection(number, wanted))
    planned = []
    for _ in range(3):
        found = volume.state.find_segment(segment.id)
        assert found is not None
        plan = plan_misfits(volume.state, found, NONE)
        planned.append((plan.protection, [move.number for move in plan.moves]))
        if plan.moves:
            perform(volume, plan)
    assert planned == [(RS, [files[1], files[3]]), (MIRROR, [files[2]]), (NONE, [])]


def test_overlapping_ranges_are_planned_once_per_extent(volume: Volume) -> None:
    """The ranges of one command may overlap each other."""
    file = volume.make(b"file").number
    segment = volume.segment(b"0123456789")
    volume.do(StoreData(segment, (FileData(file, ((0, 5, 0), (3, 5, 5))),)))
    plan = plan_upgrade(volume.state, segment)
    assert [(move.offset, move.extent.length, move.extent.at) for move in plan.moves] == [(0, 3, 0), (3, 5, 5)]
    assert perform(volume, plan) == 2


def final_estimate(volume: Volume, root: InodeNumber, wanted: Protection) -> Estimate:
    """Run an estimate to completion and return its final value."""
    return list(estimate(volume.state, root, wanted, NONE))[-1]


def test_an_estimate_counts_files_bytes_and_space_before_and_after(volume: Volume) -> None:
    """A subtree with its own policy is excluded."""
    top = volume.make(b"top", DIRECTORY).number
    sub, own = volume.make(b"sub", DIRECTORY, top).number, volume.make(b"own", DIRECTORY, top).number
    volume.do(SetPolicy(own, MIRROR))
    first, second, third = (volume.make(b"f", parent=parent).number for parent in (top, sub, own))
    volume.write(first, 0, bytes(400))
    volume.store_whole(second, volume.segment(bytes(800), RS))
    volume.write(second, 800, bytes(4), inline=True)
    volume.write(third, 0, bytes(100))
    volume.make(b"outside")
    assert final_estimate(volume, top, RS) == Estimate(2, 1, 1204, 400, 400 + 1200 + 4, 1806)
    assert final_estimate(volume, top, MIRROR) == Estimate(2, 1, 1204, 1200, 1604, 2408)
    assert final_estimate(volume, third, MIRROR) == Estimate(1, 0, 100, 100, 100, 200)
    assert list(estimate(volume.state, InodeNumber(99), RS, NONE)) == []


def test_an_estimate_yields_running_totals(volume: Volume) -> None:
    """It also yields within a file with many extents, and the totals only increase."""
    file = volume.make(b"file").number
    ranges = tuple((2 * i, 1, i) for i in range(3000))
    volume.do(StoreData(volume.segment(bytes(3000)), (FileData(file, ranges),)))
    totals = [total.bytes for total in estimate(volume.state, ROOT, RS, NONE)]
    assert totals == [1024, 2048, 3000]


def test_an_estimate_matches_the_result_of_the_conversion(volume: Volume) -> None:
    """After the conversion, nothing is left to rewrite."""
    below = tree(volume, 2, 2)
    volume.do(Unlink(below[0], b"empty"))
    predicted = final_estimate(volume, ROOT, MIRROR)
    volume.do(SetPolicy(ROOT, MIRROR))
    _, files = walk(volume, ROOT, 100)
    convert(volume, sorted(files))
    after = final_estimate(volume, ROOT, MIRROR)
    assert after.to_rewrite == 0
    assert (after.files, after.bytes, after.stored_after) == (predicted.files, predicted.bytes, predicted.stored_after)
    stored = sum(s.length * s.protection.width // s.protection.k for s in volume.state.segments(b"S"))
    assert stored + volume.state.volume.inline_bytes == after.stored_before


def test_a_pass_ends_when_its_root_is_removed(volume: Volume) -> None:
    top = volume.make(b"top", DIRECTORY).number
    inode: Inode = volume.make(b"sub", DIRECTORY, top)
    volume.do(SetPolicy(top, RS))
    pending = plan_policy_walk(volume.state, top, begin(top), 1, NONE).pending
    assert pending == ((inode.number, 0),)
    volume.do(RemoveDirectory(top, b"sub"))
    volume.do(RemoveDirectory(ROOT, b"top"))
    assert plan_policy_walk(volume.state, top, pending, 10, NONE).pending == ()
    assert SegmentId(0) not in volume.written
