"""Protection conversions on real brick directories."""

from pathlib import Path

import pytest
import trio

from dwd.model.errors import NamespaceRefusal, NoSpace
from dwd.model.ids import InodeNumber
from dwd.model.protection import Protection
from dwd.statemachine.namespace.policies import has_own
from dwd.statemachine.schema.commands import Command, PutConversion, Relocate, SetAttributes, SetPolicy, SetProtection
from dwd.statemachine.schema.records import ConversionState
from dwd.storage.maintenance.conversion import ConversionStatus
from tests.unit.fixtures.storage_node import DIRECTORY, StorageNode, until

TWO = Protection(1, 1)
THREE = Protection(1, 2)


async def _tree(tmp_path: Path, files: int = 3) -> tuple[StorageNode, InodeNumber, list[InodeNumber]]:
    """Create a directory with files at two levels, and one file outside it."""
    storage = StorageNode(tmp_path)
    top = storage.make(b"top", mode=DIRECTORY)
    below = storage.make(b"below", top, DIRECTORY)
    inside = [storage.make(b"%d" % i, top if i else below) for i in range(files)]
    for number in [*inside, storage.make(b"beside")]:
        await storage.write(number, 30_000)
    return storage, top, inside


def _protections(storage: StorageNode, number: InodeNumber) -> set[Protection]:
    """Return the protections of the segments that hold a file's data."""
    segments = (storage.state.find_segment(extent.segment) for _, extent in storage.state.extents(number, 0, 1 << 40))
    return {segment.protection for segment in segments if segment is not None}


async def _convert(storage: StorageNode) -> None:
    for record in list(storage.state.conversions()):
        await storage.converter.convert(record)
    await storage.garbage.collect()


async def test_a_conversion_rewrites_the_whole_subtree(tmp_path: Path) -> None:
    """Inodes and segments get the new protection, the file outside keeps its own, and the job is removed."""
    storage, top, inside = await _tree(tmp_path)
    await storage.converter.start(top, TWO)
    assert [s.state for s in storage.converter.status()] == [ConversionState.RUNNING]
    await _convert(storage)
    for number in inside:
        assert storage.state.inode(number).protection == TWO
        assert _protections(storage, number) == {TWO}
    outside = set(storage.model) - set(inside)
    assert all(_protections(storage, number) == {Protection(4, 2)} for number in outside)
    assert storage.converter.status() == ()
    assert storage.state.inode(storage.make(b"later", top)).protection == TWO
    await storage.check_intact()


async def test_a_conversion_reports_its_progress(tmp_path: Path) -> None:
    """The status has the file and byte totals and the number of passes."""
    storage, top, _ = await _tree(tmp_path)
    seen: list[ConversionStatus] = []

    def record_status(command: Command) -> None:
        if isinstance(command.operation, Relocate):
            seen.extend(storage.converter.status())

    storage.log.before = record_status
    await storage.converter.start(top, TWO)
    await _convert(storage)
    assert (seen[0].files_total, seen[0].bytes_total, seen[0].passes) == (3, 90_000, 1)


async def test_a_conversion_can_be_reverted(tmp_path: Path) -> None:
    """Reverting restores the previous policy, or none, whether or not the conversion has finished."""
    storage, top, inside = await _tree(tmp_path)
    await storage.converter.start(top, TWO)
    await _convert(storage)
    await storage.converter.start(top, THREE)
    await storage.converter.revert(top)
    assert storage.state.inode(top).protection == TWO
    await _convert(storage)
    assert {p for number in inside for p in _protections(storage, number)} == {TWO}
    await storage.converter.start(top, None)
    await _convert(storage)
    assert {p for number in inside for p in _protections(storage, number)} == {Protection(4, 2)}
    assert not has_own(storage.state, storage.state.inode(top))
    await storage.check_intact()


async def test_setting_the_same_mode_twice_keeps_the_revert_target(tmp_path: Path) -> None:
    storage, top, _ = await _tree(tmp_path)
    await storage.converter.start(top, TWO)
    await storage.converter.start(top, THREE)
    await storage.converter.start(top, THREE)
    await storage.converter.revert(top)
    assert storage.state.inode(top).protection == TWO


async def test_a_paused_conversion_changes_nothing_until_resumed(tmp_path: Path, virtual_clock) -> None:
    storage, top, inside = await _tree(tmp_path)
    await storage.converter.start(top, TWO)
    await storage.converter.pause(top)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.converter.run)
        await trio.sleep(0.05)
        assert [s.state for s in storage.converter.status()] == [ConversionState.PAUSED]
        assert _protections(storage, inside[0]) == {Protection(4, 2)}
        await storage.converter.resume(top)
        await until(lambda: not storage.converter.status())
        nursery.cancel_scope.cancel()
    assert _protections(storage, inside[0]) == {TWO}
    await storage.garbage.collect()
    await storage.check_intact()


async def test_a_conversion_resumes_after_a_crash(tmp_path: Path) -> None:
    """The record persists, and the restarted daemon finishes the job without rewriting converted data."""
    storage, top, inside = await _tree(tmp_path)
    await storage.write(inside[0], 30_000, 30_000)

    class Killed(BaseException):
        pass

    def kill(command: Command) -> None:
        if isinstance(command.operation, SetProtection) and command.operation.number == inside[0]:
            raise Killed

    await storage.converter.start(top, TWO)
    storage.log.before = kill
    with pytest.raises(Killed):
        await storage.converter.convert(next(storage.state.conversions()))
    storage.log.before = lambda _: None
    storage.restart()
    assert len(storage.converter.status()) == 1
    await _convert(storage)
    assert {p for number in inside for p in _protections(storage, number)} == {TWO}
    await storage.check_intact()


async def test_a_conversion_covers_concurrent_writes_and_new_files(tmp_path: Path, virtual_clock) -> None:
    """It waits for in-flight writes at the old protection. Another pass picks up files that move in."""
    storage, top, _ = await _tree(tmp_path)
    await storage.converter.start(top, TWO)
    storage.segments.in_flight.add(pending_segment := storage.metadata.new_segment_id())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.converter.convert, next(storage.state.conversions()))
        await trio.sleep(0.1)
        assert len(storage.converter.status()) == 1
        storage.segments.in_flight.discard(pending_segment)
    assert storage.converter.status() == ()

    moved: list[InodeNumber] = []

    def move_in(command: Command) -> None:
        if isinstance(command.operation, Relocate) and not moved:
            moved.append(storage.make(b"zzz", storage.state.inode(top).number))
            storage.do(SetProtection(moved[0], None))

    storage.log.before = move_in
    await storage.converter.start(top, THREE)
    await _convert(storage)
    assert storage.state.inode(moved[0]).protection == THREE


async def test_a_conversion_waits_while_the_volume_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, virtual_clock: trio.testing.MockClock
) -> None:
    """It reports the reason, retries, and finishes once space is available."""
    storage, top, inside = await _tree(tmp_path, 2)
    real, attempts = storage.segments.write, []

    async def full(*arguments: object) -> object:
        attempts.append(storage.converter.status()[0].problem)
        if len(attempts) < 3:
            raise NoSpace("no room")
        return await real(*arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(storage.segments, "write", full)
    await storage.converter.start(top, TWO)
    await storage.converter.convert(next(storage.state.conversions()))
    assert attempts[:3] == ["", "no room", "no room"]
    assert _protections(storage, inside[0]) == {TWO}


async def test_a_policy_can_be_set_on_a_single_file(tmp_path: Path) -> None:
    """Once the policy is removed, the file inherits from its directory again."""
    storage, _, inside = await _tree(tmp_path)
    await storage.converter.start(inside[1], THREE)
    await _convert(storage)
    assert _protections(storage, inside[1]) == {THREE}
    assert _protections(storage, inside[2]) == {Protection(4, 2)}
    await storage.converter.start(inside[1], None, inherited=None)
    await _convert(storage)
    assert _protections(storage, inside[1]) == {Protection(4, 2)}


async def test_converting_a_nonexistent_inode_is_refused(tmp_path: Path) -> None:
    storage = StorageNode(tmp_path, bricks=1)
    with pytest.raises(NamespaceRefusal):
        await storage.converter.start(InodeNumber(99), TWO)


async def test_unreadable_extents_keep_a_conversion_pending(
    tmp_path: Path, virtual_clock: trio.testing.MockClock
) -> None:
    """It reports the problem, does not block other conversions, and finishes when the bricks return."""
    storage, top, inside = await _tree(tmp_path)
    other = storage.make(b"other", mode=DIRECTORY)
    for brick in (1, 2, 3):
        await storage.hide(brick)
    await storage.converter.start(top, TWO)
    await storage.converter.start(other, TWO)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.converter.run)
        await until(lambda: storage.state.conversion(other) is None)
        (waiting,) = storage.converter.status()
        assert waiting.problem.startswith("3 file extents cannot be read")
        for brick in (1, 2, 3):
            await storage.bring_back(brick)
        virtual_clock.jump(600)
        await until(lambda: not storage.converter.status())
        nursery.cancel_scope.cancel()
    assert {p for number in inside for p in _protections(storage, number)} == {TWO}


async def test_data_truncated_during_the_copy_does_not_stall_a_conversion(tmp_path: Path) -> None:
    """Such extents are not relocated either, but the next pass no longer finds them."""
    storage, top, inside = await _tree(tmp_path, 1)
    cut = [SetAttributes(inside[0], size=0)]

    def truncate(command: Command) -> None:
        if isinstance(command.operation, Relocate) and cut:
            storage.do(cut.pop())

    storage.log.before = truncate
    await storage.converter.start(top, TWO)
    await _convert(storage)
    assert (cut, storage.converter.status()) == ([], ())


async def test_a_conversion_requested_on_another_node_starts_at_once(
    tmp_path: Path, virtual_clock: trio.testing.MockClock
) -> None:
    """The converter learns of it only through the log."""
    storage, top, _ = await _tree(tmp_path, 1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.converter.run)
        await trio.testing.wait_all_tasks_blocked()
        storage.do(SetPolicy(top, TWO))
        storage.do(PutConversion(top, TWO, None, ConversionState.RUNNING))
        with trio.fail_after(30):
            await until(lambda: not storage.converter.status())
        nursery.cancel_scope.cancel()
