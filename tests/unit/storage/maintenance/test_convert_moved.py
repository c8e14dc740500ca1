"""Files moved under another policy are converted soon, and are reported as pending until then."""

import errno
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio

from dwd.model.ids import ROOT, InodeNumber
from dwd.model.protection import Protection
from dwd.statemachine.namespace import pending_conversions
from dwd.statemachine.namespace.locate import resolve
from dwd.statemachine.schema.commands import (
    Command,
    DropConversion,
    Link,
    PutConversion,
    Relocate,
    Rename,
    SetProtection,
    Unlink,
)
from dwd.statemachine.schema.outcomes import Refused
from dwd.statemachine.schema.records import ConversionState
from dwd.wire.admin.protection import WhereReport, WhereRequest
from tests.unit.fixtures.admin_node import AdminNode
from tests.unit.fixtures.storage_node import DIRECTORY, until
from tests.unit.storage.maintenance.protection_requests import protect


@pytest.fixture
async def admin(tmp_path: Path) -> AsyncIterator[AdminNode]:
    """A volume with /safe (Replica3) and /scratch (None), which contains proj/sub/f, a and b."""
    made = AdminNode(tmp_path)
    storage = made.storage
    storage.make(b"safe", mode=DIRECTORY)
    scratch = storage.make(b"scratch", mode=DIRECTORY)
    await protect(made, "/safe", "Replica3")
    await protect(made, "/scratch", "None")
    await run_conversions(made)
    sub = storage.make(b"sub", storage.make(b"proj", scratch, DIRECTORY), DIRECTORY)
    for name, parent in ((b"f", sub), (b"a", scratch), (b"b", scratch)):
        await storage.write(storage.make(name, parent))
    yield made
    made.data.close()


def inode_of(admin: AdminNode, path: str) -> InodeNumber:
    """Return the inode number for a path."""
    return resolve(admin.storage.state, path.encode()).number


def move(admin: AdminNode, path: str, into: str) -> None:
    """Move `path` into a directory, like mv."""
    parent, _, name = path.rpartition("/")
    admin.storage.do(Rename(inode_of(admin, parent), name.encode(), inode_of(admin, into), name.encode()))


async def modes(admin: AdminNode, path: str) -> set[tuple[str, str]]:
    """Return the (current, wanted) protection pairs that `dwd where` reports for the segments of `path`."""
    report = await admin.request(WhereReport, "where", WhereRequest(path=path))
    return {(segment.protection, segment.wanted) for segment in report.segments}


async def run_conversions(admin: AdminNode) -> None:
    """Run the work of the converter's two tasks alternately until none is left."""
    converter = admin.storage.converter
    for _ in range(3):
        await converter.arriving.take_in()
        for record in list(admin.storage.state.conversions()):
            await converter.convert(record)
    assert converter.status() == ()


async def test_a_moved_directory_inherits_the_new_policy(admin: AdminNode) -> None:
    """This covers its whole subtree, even if the daemon is killed after the rename."""
    move(admin, "/scratch/proj", "/safe")
    admin.storage.restart()
    assert [(conversion.path, conversion.wanted) for conversion in admin.protection_operations.conversions()] == [
        ("/safe", "Replica3")
    ]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(admin.storage.converter.run)
        await until(lambda: not admin.storage.converter.status())
        nursery.cancel_scope.cancel()
    assert await modes(admin, "/safe") == {("Replica3", "Replica3")}
    assert await modes(admin, "/scratch") == {("None", "None")}
    assert (await protect(admin, "/safe/proj/sub")).protection == "Replica3"
    await admin.storage.check_bytes()


async def test_the_status_of_the_parent_shows_the_conversion_of_a_moved_tree(admin: AdminNode) -> None:
    """A user who moved something into /safe will query /safe."""
    move(admin, "/scratch/proj", "/safe")
    await admin.storage.converter.arriving.take_in()
    conversion = (await protect(admin, "/safe")).conversion
    assert conversion is not None
    assert (conversion.path, conversion.wanted) == ("/safe/proj", "Replica3")
    assert (await protect(admin, "/scratch")).conversion is None


async def test_moved_files_are_rewritten_into_a_shared_segment(admin: AdminNode) -> None:
    """A file that is removed in the meantime is skipped."""
    admin.storage.make(b"gone")
    for path in ("/scratch/a", "/scratch/b", "/gone"):
        move(admin, path, "/safe")
    admin.storage.do(Unlink(inode_of(admin, "/safe"), b"gone"))
    assert await modes(admin, "/safe") == {("None", "Replica3")}
    conversion = (await protect(admin, "/safe")).conversion
    assert conversion is not None
    assert conversion.files_total == 3
    await run_conversions(admin)
    assert await modes(admin, "/safe") == {("Replica3", "Replica3")}
    assert admin.storage.compactor.segments_written == 1
    await admin.storage.check_bytes()


async def test_a_moved_directory_keeps_its_own_policy(admin: AdminNode) -> None:
    """This includes a policy that is set while the conversion is still pending."""
    move(admin, "/scratch/proj", "/safe")
    await protect(admin, "/safe/proj", "Replica2")
    await run_conversions(admin)
    move(admin, "/safe/proj", "/scratch")
    assert admin.protection_operations.conversions() == ()
    assert await modes(admin, "/scratch/proj") == {("Replica2", "Replica2")}


@pytest.mark.parametrize(("name", "trigger"), [("a", Relocate), ("proj", SetProtection), ("proj", PutConversion)])
async def test_moving_back_during_a_conversion_restores_the_old_protection(
    admin: AdminNode, name: str, trigger: type
) -> None:
    move(admin, f"/scratch/{name}", "/safe")

    def move_back(command: Command) -> None:
        if isinstance(command.operation, trigger):
            admin.storage.log.before = lambda _: None
            move(admin, f"/safe/{name}", "/scratch")

    admin.storage.log.before = move_back
    await run_conversions(admin)
    assert await modes(admin, f"/scratch/{name}") == {("None", "None")}


async def test_a_file_moved_out_of_a_running_conversion_is_still_rewritten(admin: AdminNode) -> None:
    """Its inode already has the mode of the new directory, but its data does not."""
    await protect(admin, "/scratch", "Replica3")
    admin.storage.do(SetProtection(inode_of(admin, "/scratch/a"), Protection(1, 2)))
    move(admin, "/scratch/a", "/safe")
    await run_conversions(admin)
    assert await modes(admin, "/safe/a") == {("Replica3", "Replica3")}


async def test_an_unrelated_conversion_adds_no_work_to_a_move(admin: AdminNode) -> None:
    """A paused conversion may exist for months."""
    await protect(admin, "/safe", "Replica2")
    move(admin, "/scratch/a", "/scratch/proj")
    move(admin, "/scratch/proj/sub", "/scratch")
    assert pending_conversions.waiting(admin.storage.state, ROOT, 1) == []


async def test_command_outcomes_do_not_depend_on_pending_conversion_rows(admin: AdminNode) -> None:
    """A replica that applied the rename with an older release has no such row, and outcomes are compared."""
    move(admin, "/scratch/proj", "/safe")
    (row,) = pending_conversions.waiting(admin.storage.state, ROOT, 2)
    admin.storage.do(PutConversion(row.number, None, None, ConversionState.RUNNING))
    assert admin.storage.do(DropConversion(row.number, row.changed)) == Refused(errno.ESTALE)


async def test_an_unreadable_moved_file_is_reported_and_retried(admin: AdminNode) -> None:
    storage = admin.storage
    (brick,) = (await admin.request(WhereReport, "where", WhereRequest(path="/scratch/a"))).segments[0].bricks
    await storage.hide(brick)
    move(admin, "/scratch/a", "/safe")
    await storage.converter.arriving.take_in()
    assert [conversion.problem[:29] for conversion in admin.protection_operations.conversions()] == [
        "1 file extents cannot be read"
    ]
    await storage.bring_back(brick)
    await run_conversions(admin)
    assert await modes(admin, "/safe/a") == {("Replica3", "Replica3")}


@pytest.mark.parametrize("name", ["a", "proj"])
async def test_a_move_into_an_unconverted_directory_never_weakens_protection(admin: AdminNode, name: str) -> None:
    """A directory just moved into /safe keeps its old mode for a while. Files moved into it must not get that mode."""
    admin.storage.make(b"late", inode_of(admin, "/scratch"), DIRECTORY)
    move(admin, f"/scratch/{name}", "/safe")
    await run_conversions(admin)
    written = admin.storage.compactor.segments_written
    move(admin, "/scratch/late", "/safe")
    move(admin, f"/safe/{name}", "/safe/late")
    await run_conversions(admin)
    assert await modes(admin, "/safe") == {("Replica3", "Replica3")}
    assert admin.storage.compactor.segments_written == written


def link(admin: AdminNode, path: str, into: str) -> None:
    """Create a hard link named `l` in a directory, like ln."""
    admin.storage.do(Link(inode_of(admin, path), inode_of(admin, into), b"l"))


async def test_a_directory_policy_never_weakens_a_hard_linked_file(admin: AdminNode) -> None:
    """A dry run takes this into account. A policy on the file itself does apply."""
    await admin.storage.write(admin.storage.make(b"f", inode_of(admin, "/safe")))
    link(admin, "/safe/f", "/scratch")
    estimate = (await protect(admin, "/scratch", "None", dry_run=True)).estimate
    assert estimate is not None
    assert (estimate.to_rewrite, estimate.stored_after) == (0, estimate.stored_before)
    for mode in ("None", "default"):
        await protect(admin, "/scratch", mode)
        await run_conversions(admin)
        assert await modes(admin, "/safe/f") == {("Replica3", "Replica3")}
    await protect(admin, "/safe/f", "None")
    await run_conversions(admin)
    assert await modes(admin, "/safe/f") == {("None", "None")}


@pytest.mark.parametrize("is_removed", [False, True])
async def test_a_move_never_weakens_a_hard_linked_file(admin: AdminNode, *, is_removed: bool) -> None:
    """This holds wherever the second link is moved, and also if it is finally removed."""
    await admin.storage.write(admin.storage.make(b"f", inode_of(admin, "/safe")))
    link(admin, "/safe/f", "/safe")
    move(admin, "/safe/l", "/scratch")
    move(admin, "/scratch/l", "/")
    if is_removed:
        admin.storage.do(Unlink(ROOT, b"l"))
    await run_conversions(admin)
    assert await modes(admin, "/safe/f") == {("Replica3", "Replica3")}
    assert admin.storage.compactor.segments_written == 0


async def test_linking_into_a_stronger_policy_converts_the_file(admin: AdminNode) -> None:
    """Some programs move a file by link and unlink."""
    link(admin, "/scratch/a", "/safe")
    admin.storage.do(Unlink(inode_of(admin, "/scratch"), b"a"))
    await run_conversions(admin)
    assert await modes(admin, "/safe/l") == {("Replica3", "Replica3")}
