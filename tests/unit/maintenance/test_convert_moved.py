"""What is moved under another policy gets it soon, and until then it is seen that it has not."""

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
from tests.unit.fixtures.office import Office
from tests.unit.fixtures.plant import DIRECTORY, until
from tests.unit.maintenance.test_protection import protect


@pytest.fixture
async def office(tmp_path: Path) -> AsyncIterator[Office]:
    """/safe with Replica3; /scratch with None, and in it proj/sub/f, a and b."""
    made = Office(tmp_path)
    plant = made.plant
    plant.make(b"safe", mode=DIRECTORY)
    scratch = plant.make(b"scratch", mode=DIRECTORY)
    await protect(made, "/safe", "Replica3")
    await protect(made, "/scratch", "None")
    await converted(made)
    sub = plant.make(b"sub", plant.make(b"proj", scratch, DIRECTORY), DIRECTORY)
    for name, parent in ((b"f", sub), (b"a", scratch), (b"b", scratch)):
        await plant.write(plant.make(name, parent))
    yield made
    made.data.close()


def number(office: Office, path: str) -> InodeNumber:
    """Of what a path leads to."""
    return resolve(office.plant.state, path.encode()).number


def move(office: Office, path: str, into: str) -> None:
    """As mv does."""
    above, _, name = path.rpartition("/")
    office.plant.do(Rename(number(office, above), name.encode(), number(office, into), name.encode()))


async def modes(office: Office, path: str) -> set[tuple[str, str]]:
    """What `dwd where` says that its segments have, and are to have."""
    report = await office.ask(WhereReport, "where", WhereRequest(path=path))
    return {(segment.protection, segment.wanted) for segment in report.segments}


async def converted(office: Office) -> None:
    """What the converter's two tasks do, in turns."""
    converter = office.plant.converter
    for _ in range(3):
        await converter.arriving.take_in()
        for record in list(office.plant.state.conversions()):
            await converter.convert(record)
    assert converter.status() == ()


async def test_a_directory_that_is_moved_inherits(office: Office) -> None:
    """With all below it, also when the daemon was killed behind the rename."""
    move(office, "/scratch/proj", "/safe")
    office.plant.restart()
    assert [(one.path, one.wanted) for one in office.protecting.conversions()] == [("/safe", "Replica3")]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(office.plant.converter.run)
        await until(lambda: not office.plant.converter.status())
        nursery.cancel_scope.cancel()
    assert await modes(office, "/safe") == {("Replica3", "Replica3")}
    assert await modes(office, "/scratch") == {("None", "None")}
    assert (await protect(office, "/safe/proj/sub")).protection == "Replica3"
    await office.plant.check_bytes()


async def test_the_policy_above_shows_the_conversion(office: Office) -> None:
    """Who has moved something into /safe asks for /safe."""
    move(office, "/scratch/proj", "/safe")
    await office.plant.converter.arriving.take_in()
    conversion = (await protect(office, "/safe")).conversion
    assert conversion is not None
    assert (conversion.path, conversion.wanted) == ("/safe/proj", "Replica3")
    assert (await protect(office, "/scratch")).conversion is None


async def test_files_that_are_moved_are_written_anew_together(office: Office) -> None:
    """One that is removed meanwhile is forgotten."""
    office.plant.make(b"gone")
    for path in ("/scratch/a", "/scratch/b", "/gone"):
        move(office, path, "/safe")
    office.plant.do(Unlink(number(office, "/safe"), b"gone"))
    assert await modes(office, "/safe") == {("None", "Replica3")}
    conversion = (await protect(office, "/safe")).conversion
    assert conversion is not None
    assert conversion.files_total == 3
    await converted(office)
    assert await modes(office, "/safe") == {("Replica3", "Replica3")}
    assert office.plant.repacker.segments_written == 1
    await office.plant.check_bytes()


async def test_a_policy_of_its_own_moves_along(office: Office) -> None:
    """Also one that is set before its turn has come."""
    move(office, "/scratch/proj", "/safe")
    await protect(office, "/safe/proj", "Replica2")
    await converted(office)
    move(office, "/safe/proj", "/scratch")
    assert office.protecting.conversions() == ()
    assert await modes(office, "/scratch/proj") == {("Replica2", "Replica2")}


@pytest.mark.parametrize(("name", "moment"), [("a", Relocate), ("proj", SetProtection), ("proj", PutConversion)])
async def test_moved_back_in_the_midst(office: Office, name: str, moment: type) -> None:
    """What was decided for the place that it has left does not stay."""
    move(office, f"/scratch/{name}", "/safe")

    def back(command: Command) -> None:
        if isinstance(command.operation, moment):
            office.plant.log.before = lambda _: None
            move(office, f"/safe/{name}", "/scratch")

    office.plant.log.before = back
    await converted(office)
    assert await modes(office, f"/scratch/{name}") == {("None", "None")}


async def test_what_leaves_a_conversion_half_done(office: Office) -> None:
    """It has the mode of its new directory already, and its bytes have not."""
    await protect(office, "/scratch", "Replica3")
    office.plant.do(SetProtection(number(office, "/scratch/a"), Protection(1, 2)))
    move(office, "/scratch/a", "/safe")
    await converted(office)
    assert await modes(office, "/safe/a") == {("Replica3", "Replica3")}


async def test_a_conversion_elsewhere_costs_a_move_nothing(office: Office) -> None:
    """One that is paused may stay for months."""
    await protect(office, "/safe", "Replica2")
    move(office, "/scratch/a", "/scratch/proj")
    move(office, "/scratch/proj/sub", "/scratch")
    assert pending_conversions.waiting(office.plant.state, ROOT, 1) == []


async def test_no_outcome_depends_on_an_arrival(office: Office) -> None:
    """A replica that applied the rename with an older program has no row, and outcomes are compared."""
    move(office, "/scratch/proj", "/safe")
    (row,) = pending_conversions.waiting(office.plant.state, ROOT, 2)
    office.plant.do(PutConversion(row.number, None, None, ConversionState.RUNNING))
    assert office.plant.do(DropConversion(row.number, row.changed)) == Refused(errno.ESTALE)


async def test_a_moved_file_that_cannot_be_read_waits(office: Office) -> None:
    """It is said, and tried again."""
    plant = office.plant
    (brick,) = (await office.ask(WhereReport, "where", WhereRequest(path="/scratch/a"))).segments[0].bricks
    await plant.hide(brick)
    move(office, "/scratch/a", "/safe")
    await plant.converter.arriving.take_in()
    assert [one.problem[:29] for one in office.protecting.conversions()] == ["1 file extents cannot be read"]
    await plant.bring_back(brick)
    await converted(office)
    assert await modes(office, "/safe/a") == {("Replica3", "Replica3")}


@pytest.mark.parametrize("name", ["a", "proj"])
async def test_nothing_is_weakened_on_the_way(office: Office, name: str) -> None:
    """A directory that has just come into /safe has its old mode for a while: not for what moves into it."""
    office.plant.make(b"late", number(office, "/scratch"), DIRECTORY)
    move(office, f"/scratch/{name}", "/safe")
    await converted(office)
    written = office.plant.repacker.segments_written
    move(office, "/scratch/late", "/safe")
    move(office, f"/safe/{name}", "/safe/late")
    await converted(office)
    assert await modes(office, "/safe") == {("Replica3", "Replica3")}
    assert office.plant.repacker.segments_written == written


def link(office: Office, path: str, into: str) -> None:
    """As ln does; the new name is l."""
    office.plant.do(Link(number(office, path), number(office, into), b"l"))


async def test_no_policy_weakens_a_file_with_another_name(office: Office) -> None:
    """A dry run knows that. What is set on the file itself counts."""
    await office.plant.write(office.plant.make(b"f", number(office, "/safe")))
    link(office, "/safe/f", "/scratch")
    estimate = (await protect(office, "/scratch", "None", dry_run=True)).estimate
    assert estimate is not None
    assert (estimate.to_rewrite, estimate.stored_after) == (0, estimate.stored_before)
    for mode in ("None", "default"):
        await protect(office, "/scratch", mode)
        await converted(office)
        assert await modes(office, "/safe/f") == {("Replica3", "Replica3")}
    await protect(office, "/safe/f", "None")
    await converted(office)
    assert await modes(office, "/safe/f") == {("None", "None")}


@pytest.mark.parametrize("is_removed", [False, True])
async def test_no_move_weakens_a_file_with_another_name(office: Office, *, is_removed: bool) -> None:
    """However far that name goes, and if it is gone in the end."""
    await office.plant.write(office.plant.make(b"f", number(office, "/safe")))
    link(office, "/safe/f", "/safe")
    move(office, "/safe/l", "/scratch")
    move(office, "/scratch/l", "/")
    if is_removed:
        office.plant.do(Unlink(ROOT, b"l"))
    await converted(office)
    assert await modes(office, "/safe/f") == {("Replica3", "Replica3")}
    assert office.plant.repacker.segments_written == 0


async def test_a_link_strengthens(office: Office) -> None:
    """Some programs move a file by link and unlink."""
    link(office, "/scratch/a", "/safe")
    office.plant.do(Unlink(number(office, "/scratch"), b"a"))
    await converted(office)
    assert await modes(office, "/safe/l") == {("Replica3", "Replica3")}
