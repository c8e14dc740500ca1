"""Brick replacement and removal on real brick directories: refusals, reported impact and resumption."""

import os
import shutil
from collections.abc import AsyncIterator
from contextlib import nullcontext
from pathlib import Path

import attrs
import pytest
import trio

from dwd.codec.budget import Budget
from dwd.model.errors import BadConfig, BrickInUse, NotSafe, Overloaded, Stalled, TooSmall, UnknownBrick, VolumeMismatch
from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.model.protection import Protection
from dwd.model.topology import BrickAdminState
from dwd.statemachine.schema.commands import SetPolicy
from dwd.storage.bricks.conditions import Condition
from dwd.storage.bricks.io.free_space import measure_space
from dwd.storage.maintenance import brick_replacement
from dwd.wire.admin.bricks import BrickRemoveRequest, BrickReplaceRequest, BrickReport
from tests.unit.fixtures.admin_node import AdminNode
from tests.unit.fixtures.storage_node import flip, until

pytestmark = pytest.mark.usefixtures("both_versions")

TWO = BrickId(2)


@pytest.fixture
async def admin(tmp_path: Path) -> AsyncIterator[AdminNode]:
    """Six bricks, 4+2, and four files."""
    made = AdminNode(tmp_path)
    await made.storage.fill(4)
    yield made
    made.data.close()


async def lose(admin: AdminNode, number: int) -> None:
    """Delete a brick's directory."""
    shutil.rmtree(admin.storage.path(number))
    assert not await admin.storage.bricks.inspect(BrickId(number))


async def test_a_lost_brick_is_replaced_and_rebuilt(admin: AdminNode, tmp_path: Path) -> None:
    """The brick keeps its id and gets a new uuid and directory. The command waits until all shards are rebuilt."""
    await lose(admin, 2)
    old = admin.register.record(TWO)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(admin.storage.healer.run)
        request = BrickReplaceRequest(id=2, folder=str(tmp_path / "new"), wait=True)
        report = await admin.request(BrickReport, "brick replace", request)
        nursery.cancel_scope.cancel()
    assert (report.id, report.path, report.standing, report.shards) == (2, str(tmp_path / "new"), "active", 4)
    assert (report.exposed[0].fate, report.exposed[0].files) == ("degraded", 4)
    assert admin.register.record(TWO).uuid not in {old.uuid, b""}
    assert admin.places.path(TWO) == tmp_path / "new"
    assert admin.shown[-1].done == 4
    await admin.storage.check_intact()


async def test_replace_detects_a_brick_that_was_just_lost(admin: AdminNode, tmp_path: Path) -> None:
    """The daemon has not probed the brick since the loss, so replace must inspect it before deciding."""
    shutil.rmtree(admin.storage.path(2))
    assert admin.storage.bricks.find(TWO) is not None
    report = await admin.brick_replacer.replace(TWO, tmp_path / "new", force=False, dry_run=False)
    assert (report.standing, report.shards) == ("active", 4)


async def test_a_dry_run_of_replace_refuses_unsuitable_directories(admin: AdminNode, tmp_path: Path) -> None:
    """Covers a non-empty directory, an unmounted disk and another brick."""
    await lose(admin, 2)
    (tmp_path / "used" / "photos").mkdir(parents=True)
    for directory in (tmp_path / "used", tmp_path / "not" / "mounted", admin.storage.path(3)):
        with pytest.raises((BadConfig, VolumeMismatch)):
            await admin.brick_replacer.replace(TWO, directory, force=False, dry_run=True)


async def test_what_if_counts_only_rebuilt_shards_of_a_replaced_brick(admin: AdminNode, tmp_path: Path) -> None:
    """Regression: with two bricks being rebuilt, what-if reported that losing a third would lose no data."""
    for number in (1, 2):
        await lose(admin, number)
        await admin.brick_replacer.replace(BrickId(number), tmp_path / f"new-{number}", force=False, dry_run=False)
    admin.storage.throttle.budget = Budget(bytes_per_s=1)
    await admin.storage.throttle.spend(1 << 20, 1)  # exhaust the budget so that no rebuild starts
    async with trio.open_nursery() as nursery:
        nursery.start_soon(admin.storage.healer.heal)
        await until(lambda: admin.storage.healer.status().surveyed)
        report = await admin.placement_reports.what_if(["3"], 10, admin.shown.append)
        nursery.cancel_scope.cancel()
    assert [(row.fate, row.files) for row in report.exposed] == [("unreadable", 4)]


async def test_a_dry_run_replaces_nothing(admin: AdminNode, tmp_path: Path) -> None:
    """It reports the shards to rebuild and the estimated duration."""
    await lose(admin, 2)
    before = admin.places.identity
    report = await admin.brick_replacer.replace(TWO, tmp_path / "new", force=False, dry_run=True)
    assert (report.dry_run, report.shards, report.bytes_to_move > 0, report.seconds is not None) == (
        True,
        4,
        True,
        True,
    )
    assert admin.places.identity == before
    assert not (tmp_path / "new").exists()


async def test_replacing_a_healthy_brick_requires_force(admin: AdminNode, tmp_path: Path) -> None:
    """It should be drained instead. With force its shards are rebuilt, and the old directory is left untouched."""
    with pytest.raises(BrickInUse, match="is healthy and holds 4 shards"):
        await admin.brick_replacer.replace(TWO, tmp_path / "new", force=False, dry_run=False)
    await admin.brick_replacer.replace(TWO, tmp_path / "new", force=True, dry_run=False)
    assert any(path.is_file() for path in (admin.storage.path(2) / "shards").rglob("*"))
    await admin.storage.healer.heal()
    await admin.storage.check_bytes()
    assert await admin.storage.problems() == 0


async def test_replacing_a_brick_with_the_only_copy_needs_loss_and_force(admin: AdminNode, tmp_path: Path) -> None:
    """While the brick is healthy, even force is refused. Once it is lost, force proceeds and lists the lost files."""
    number = admin.storage.make(b"single")
    admin.storage.do(SetPolicy(number, Protection(1, 0)))
    segment = await admin.storage.write(number)
    (brick,) = segment.bricks
    for force in (False, True):
        with pytest.raises(NotSafe, match="unreadable: 1 files"):
            await admin.brick_replacer.replace(brick, tmp_path / "new", force=force, dry_run=False)
    await lose(admin, brick)
    with pytest.raises(NotSafe, match="bring it back"):
        await admin.brick_replacer.replace(brick, tmp_path / "new", force=False, dry_run=False)
    report = await admin.brick_replacer.replace(brick, tmp_path / "new", force=True, dry_run=False)
    worst = report.exposed[0]
    assert (worst.fate, worst.files, worst.some) == ("unreadable", 1, ("/single",))
    assert worst.bytes == segment.length


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_a_suspect_shard_is_verified_before_data_is_declared_lost(
    admin: AdminNode, tmp_path: Path, *, is_damaged: bool
) -> None:
    """Two bricks are lost and a reader has reported a third shard, which may only have moved during the read."""
    await lose(admin, 2)
    await lose(admin, 3)
    segment = next(iter(admin.storage.state.segments(b"S")))
    index = ShardIndex(segment.bricks.index(BrickId(4)))
    admin.storage.healer.damaged(segment.id, index)
    if is_damaged:
        flip(admin.storage.shard(segment.id, index))
    with pytest.raises(NotSafe, match="1 segments cannot be read") if is_damaged else nullcontext():
        await admin.brick_replacer.replace(TWO, tmp_path / "new", force=False, dry_run=False)


async def test_replace_refuses_unsuitable_directories(admin: AdminNode, tmp_path: Path) -> None:
    """Covers a non-empty directory, the brick itself, another brick, too little space and a relative path."""
    await lose(admin, 2)
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "letter").write_text("dear")
    before = admin.places.identity
    for directory, error in (
        (tmp_path / "full", VolumeMismatch),
        (admin.storage.path(3), BadConfig),
        (Path("here"), BadConfig),
    ):
        with pytest.raises(error):
            await admin.brick_replacer.replace(TWO, directory, force=False, dry_run=False)
    with pytest.raises(BrickInUse, match="itself"):
        await admin.brick_replacer.replace(BrickId(3), admin.storage.path(3), force=True, dry_run=False)
    admin.brick_replacer.measure_space = lambda directory: attrs.evolve(measure_space(directory), free=1000)
    for force in (False, True):
        with pytest.raises(TooSmall, match="has only 1000 B free"):
            await admin.brick_replacer.replace(TWO, tmp_path / "new", force=force, dry_run=False)
    assert admin.places.identity == before
    assert admin.register.record(TWO).weight == 1.0
    with pytest.raises(UnknownBrick):
        await admin.brick_replacer.replace(BrickId(9), tmp_path / "new", force=True, dry_run=False)


async def test_a_refused_directory_leaves_the_old_brick_in_service(admin: AdminNode, tmp_path: Path) -> None:
    """The old brick stays writable."""
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "letter").write_text("dear")
    with pytest.raises(VolumeMismatch):
        await admin.brick_replacer.replace(TWO, tmp_path / "full", force=True, dry_run=False)
    assert {candidate.brick: candidate.weight for candidate in admin.storage.bricks.writable()}[TWO] == 1.0


async def test_in_flight_writes_block_replace_and_remove(
    admin: AdminNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A healthy brick is replaced only once no write targets it. After a timeout the command fails."""
    monkeypatch.setattr(brick_replacement, "_WRITES_S_MAX", 0.1)
    admin.storage.segments.in_flight.add(SegmentId(77))
    with pytest.raises(Overloaded):
        await admin.brick_replacer.replace(TWO, tmp_path / "new", force=True, dry_run=False)
    with pytest.raises(Overloaded):
        await admin.brick_replacer.remove(TWO, force=False, dry_run=False)
    assert {candidate.brick: candidate.weight for candidate in admin.storage.bricks.writable()}[TWO] == 1.0


async def test_repeating_an_interrupted_replace_completes_it(admin: AdminNode, tmp_path: Path) -> None:
    """The data directory already names the new path, but the brick record was not updated."""
    await lose(admin, 2)
    admin.places.replace_place(TWO, tmp_path / "new")
    await admin.storage.bricks.inspect(TWO)
    assert admin.storage.bricks.find(TWO) is None
    report = await admin.brick_replacer.replace(TWO, tmp_path / "new", force=False, dry_run=False)
    assert report.standing == "active"
    assert admin.storage.bricks.condition(TWO).condition is Condition.ONLINE
    await admin.storage.healer.heal()
    await admin.storage.check_intact()


async def test_remove_requires_a_drained_brick(tmp_path: Path) -> None:
    """An active or non-empty brick is refused. After removal the directory remains and the id is invalid."""
    admin = AdminNode(tmp_path, bricks=7)
    await admin.storage.fill(7)
    number = next(segment.bricks[0] for segment in admin.storage.state.segments(b"S"))
    with pytest.raises(BrickInUse, match="holds"):
        await admin.brick_replacer.remove(number, force=False, dry_run=False)
    await admin.bricks.drain(number, force=False, dry_run=False)
    await admin.storage.rebalancer.drain()
    preview = await admin.brick_replacer.remove(number, force=False, dry_run=True)
    assert (preview.dry_run, preview.standing) == (True, "draining")
    report = await admin.request(BrickReport, "brick remove", BrickRemoveRequest(id=number))
    assert (report.standing, report.shards, report.exposed) == ("removed", 0, ())
    assert admin.storage.bricks.find(number) is None
    assert number not in {location.id for location in admin.places.identity.bricks}
    assert (admin.storage.path(number) / "superblock").exists()
    with pytest.raises(UnknownBrick):
        await admin.brick_replacer.remove(number, force=True, dry_run=False)
    await admin.storage.check_bytes()
    admin.data.close()


async def test_an_empty_brick_in_service_is_not_removed(admin: AdminNode) -> None:
    """A write to it may be in flight."""
    admin.storage.add_brick(7)
    admin.places.add_place(admin.storage.directory / "8", BrickId(8))
    with pytest.raises(BrickInUse, match="in service"):
        await admin.brick_replacer.remove(BrickId(7), force=False, dry_run=False)


async def test_a_forced_removal_reports_the_files_that_become_unreadable(admin: AdminNode) -> None:
    """Two bricks are already lost. The dry run and the real run report the same files."""
    await lose(admin, 1)
    await lose(admin, 3)
    for dry_run in (True, False):
        report = await admin.brick_replacer.remove(TWO, force=True, dry_run=dry_run)
        (row,) = report.exposed
        assert (row.fate, row.files, row.segments) == ("unreadable", 4, 4)
        assert row.some == ("/file 0", "/file 1", "/file 2", "/file 3")
        assert "unreadable: 4 files" in report.warning
    assert admin.register.admin_state(TWO) == "removed"


async def test_repeating_an_interrupted_remove_completes_it(admin: AdminNode) -> None:
    """The brick record is already marked removed, but the data directory was not updated."""
    admin.storage.stand(2, BrickAdminState.REMOVED)
    report = await admin.brick_replacer.remove(TWO, force=False, dry_run=False)
    assert report.standing == "removed"
    assert TWO not in {location.id for location in admin.places.identity.bricks}
    assert admin.storage.bricks.find(TWO) is None


async def test_the_last_brick_is_not_removed_even_with_force(tmp_path: Path) -> None:
    admin = AdminNode(tmp_path, bricks=1, protection=Protection(1, 0))
    with pytest.raises(NotSafe, match="last"):
        await admin.brick_replacer.remove(BrickId(1), force=True, dry_run=False)
    admin.data.close()


async def test_waiting_for_a_rebuild_fails_when_healing_stalls(
    admin: AdminNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A shard that cannot be reconstructed is neither waited for nor reported as rebuilt."""
    monkeypatch.setattr(brick_replacement, "_IDLE_S_MAX", 0.05)
    await lose(admin, 2)
    segment = next(iter(admin.storage.state.segments(b"S")))
    for index in [i for i, brick in enumerate(segment.bricks) if brick != TWO][:2]:
        flip(admin.storage.shard(segment.id, index))
    await admin.brick_replacer.replace(TWO, tmp_path / "new", force=False, dry_run=False)
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(admin.storage.healer.run)
            with pytest.raises(Stalled, match="was replaced but still lacks"):
                await admin.brick_replacer.wait_rebuilt(TWO, admin.shown.append)
            nursery.cancel_scope.cancel()
    assert os.listdir(tmp_path / "new")
