"""Listing, adding, draining, reactivating, reweighting and balancing of bricks, on real brick directories."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio

from dwd.model.errors import BadConfig, NothingToDo, NotSafe, UnknownBrick, VolumeMismatch
from dwd.model.ids import BrickId
from dwd.model.protection import Protection
from dwd.model.topology import BrickAdminState
from dwd.wire.admin.bricks import BrickAddRequest, BrickDrainRequest, BrickReport, BrickWeighRequest
from tests.unit.fixtures.admin_node import AdminNode

SEVEN = BrickId(7)


@pytest.fixture
async def admin(tmp_path: Path) -> AsyncIterator[AdminNode]:
    """Six bricks, 4+2."""
    made = AdminNode(tmp_path)
    yield made
    made.data.close()


async def run_rebalance(admin: AdminNode) -> None:
    """Run the rebalancer until it has moved data and has nothing left to move."""
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(admin.storage.rebalancer.run)
            while not (status := admin.storage.rebalancer.status()).bytes_moved or status.balance_left:  # noqa: ASYNC110
                await trio.sleep(0.005)
            nursery.cancel_scope.cancel()


async def bytes_moved_by_rebalance(admin: AdminNode) -> int:
    """Run a complete rebalance and return the number of bytes moved."""
    admin.storage.restart()
    await admin.storage.rebalancer.rebalance()
    return admin.storage.rebalancer.status().bytes_moved


async def test_list_reports_the_state_and_usage_of_every_brick(admin: AdminNode) -> None:
    """Covers path, condition, admin state, weight, free space, and the exact shard and byte counts."""
    segments = await admin.storage.fill(3)
    await admin.storage.hide(2)
    admin.storage.stand(3, BrickAdminState.DRAINING, 0.5)
    rows = {row.id: row for row in (await admin.bricks.list()).bricks}
    assert list(rows) == [1, 2, 3, 4, 5, 6]
    assert (rows[1].state, rows[1].standing, rows[1].path) == ("online", "active", str(admin.storage.path(1)))
    assert (rows[2].state, rows[2].total) == ("missing", 0)
    assert rows[2].evidence
    assert (rows[3].standing, rows[3].weight) == ("draining", 0.5)
    assert rows[1].total >= rows[1].free > 0
    assert [row.metadata for row in rows.values()] == [True, False, False, False, False, False]
    for row in rows.values():
        assert row.shards == len(segments)
    sizes = [path.stat().st_size for path in admin.storage.path(1).rglob("*.?") if path.is_file()]
    assert rows[1].held == sum(sizes)


async def test_add_registers_the_directory_and_rebalances(admin: AdminNode, tmp_path: Path) -> None:
    """The brick gets a new id, a record, an entry in the node identity and its share of shards. Files stay intact."""
    await admin.storage.fill(12)
    report = await admin.request(BrickReport, "brick add", BrickAddRequest(folder=str(tmp_path / "new"), weight=2.0))
    assert (report.id, report.standing, report.weight) == (7, "active", 2.0)
    record = admin.register.record(SEVEN)
    assert (record.uuid, record.domain) == (admin.open(SEVEN).uuid, "default/default/1")
    assert admin.places.path(SEVEN) == tmp_path / "new"
    await run_rebalance(admin)
    assert (await admin.register.held(SEVEN)).shards > 0
    await admin.storage.check_bytes()


async def test_dry_runs_of_add_and_weigh_predict_the_bytes_moved(admin: AdminNode, tmp_path: Path) -> None:
    """The estimate is within one shard per brick. Dry runs change nothing and refuse what real runs would."""
    await admin.storage.fill(28)
    new, index = tmp_path / "new", admin.storage.state.index
    rounding = 6 * (await admin.register.held(BrickId(1))).bytes / 28
    preview = await admin.request(BrickReport, "brick add", BrickAddRequest(folder=str(new), dry_run=True))
    assert (preview.id, preview.path, preview.standing, preview.dry_run) == (7, str(new), "active", True)
    assert preview.seconds
    (tmp_path / "used" / "photos").mkdir(parents=True)
    with pytest.raises(VolumeMismatch, match="not empty"):
        await admin.bricks.would_add(tmp_path / "used", 1.0, "")
    assert (new.exists(), admin.storage.state.index, len(admin.places.identity.bricks)) == (False, index, 6)
    await admin.bricks.add(new, 1.0, "")
    assert 0 < preview.bytes_to_move == pytest.approx(await bytes_moved_by_rebalance(admin), abs=rounding)
    preview = await admin.request(BrickReport, "brick weigh", BrickWeighRequest(id=7, weight=0.25, dry_run=True))
    assert (preview.weight, preview.dry_run, admin.register.weight(SEVEN)) == (0.25, True, 1.0)
    await admin.bricks.weigh(SEVEN, 0.25)
    assert 0 < preview.bytes_to_move == pytest.approx(await bytes_moved_by_rebalance(admin), abs=rounding)


@pytest.mark.parametrize("weight", [0.0, -1.0, 5e-324, 1e308, float("nan"), float("inf")])
async def test_add_refuses_an_invalid_weight(admin: AdminNode, tmp_path: Path, weight: float) -> None:
    """The directory is not created."""
    with pytest.raises(BadConfig, match="weight"):
        await admin.bricks.add(tmp_path / "new", weight, "")
    assert not (tmp_path / "new").exists()


async def test_add_refuses_unsuitable_directories_and_domains(admin: AdminNode, tmp_path: Path) -> None:
    """A non-empty directory, another brick, a relative path and a malformed domain are refused without any change."""
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "letter").write_text("dear")
    before = admin.places.identity
    for directory, domain, error in (
        (tmp_path / "full", "", VolumeMismatch),
        (admin.storage.path(2), "", BadConfig),
        (Path("here"), "", BadConfig),
        (tmp_path / "new", "a/b", BadConfig),
    ):
        with pytest.raises(error):
            await admin.bricks.add(directory, 1.0, domain)
    assert admin.places.identity == before
    assert len(admin.register.present()) == 6


async def test_repeating_an_interrupted_add_completes_it(admin: AdminNode, tmp_path: Path) -> None:
    """A location without a record becomes a brick under its reserved id. Ids are never reused."""
    admin.places.add_place(tmp_path / "new", SEVEN)
    report = await admin.bricks.add(tmp_path / "new", 1.0, "")
    assert report.id == 7
    assert admin.register.bricks.find(SEVEN) is not None
    admin.storage.stand(7, BrickAdminState.REMOVED)
    await admin.register.forget(SEVEN)
    assert (await admin.bricks.add(tmp_path / "other", 1.0, "")).id == 8


async def test_drain_empties_a_brick(tmp_path: Path) -> None:
    """With free space elsewhere all shards move, the waiting client sees progress, and the data stays readable."""
    admin = AdminNode(tmp_path, bricks=8)
    await admin.storage.fill(6)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(admin.storage.rebalancer.run)
        report = await admin.request(BrickReport, "brick drain", BrickDrainRequest(id=1, wait=True))
        nursery.cancel_scope.cancel()
    assert report.bytes_to_move > 0
    assert admin.register.admin_state(BrickId(1)) == "draining"
    assert (await admin.register.held(BrickId(1))).shards == 0
    assert (admin.shown[-1].done, admin.shown[-1].unit) == (report.bytes_to_move, "bytes")
    await admin.storage.check_bytes()


async def test_drain_is_refused_if_the_shards_fit_on_no_other_brick(admin: AdminNode) -> None:
    """With 4+2 on six bricks, the error counts the segments that would stay. A dry run is refused too.

    A forced drain proceeds and lists the affected files.
    """
    await admin.storage.fill(3)
    with pytest.raises(NotSafe, match="3 segments"):
        await admin.bricks.drain(BrickId(1), force=False, dry_run=False)
    with pytest.raises(NotSafe):
        await admin.bricks.drain(BrickId(1), force=False, dry_run=True)
    assert admin.register.admin_state(BrickId(1)) == "active"
    preview = await admin.bricks.drain(BrickId(1), force=True, dry_run=True)
    assert (admin.register.admin_state(BrickId(1)), preview.dry_run) == ("active", True)
    report = await admin.request(BrickReport, "brick drain", BrickDrainRequest(id=1, force=True, wait=True))
    assert report.standing == "draining"
    assert "3 segments" in report.warning
    (row,) = report.exposed
    assert (row.fate, row.files, row.segments, len(row.some)) == ("degraded", 3, 3, 3)
    assert row.some[0] == "/file 0"


async def test_draining_the_last_writable_brick_is_refused(tmp_path: Path) -> None:
    """Another writable brick must remain, even if this one is empty. A forced drain warns of the consequence."""
    admin = AdminNode(tmp_path, bricks=2, protection=Protection(1, 0))
    await admin.bricks.drain(BrickId(2), force=False, dry_run=False)
    with pytest.raises(NotSafe, match="last"):
        await admin.bricks.drain(BrickId(1), force=False, dry_run=False)
    report = await admin.bricks.drain(BrickId(1), force=True, dry_run=True)
    assert "nothing can be written" in report.warning


async def test_cancel_reactivates_a_draining_or_ejected_brick(admin: AdminNode) -> None:
    """Cancelling on an active brick is refused."""
    for admin_state in (BrickAdminState.DRAINING, BrickAdminState.EJECTED):
        admin.storage.stand(2, admin_state)
        report = await admin.request(BrickReport, "brick drain", BrickDrainRequest(id=2, cancel=True))
        assert report.standing == "active"
        assert any(candidate.brick == 2 for candidate in admin.storage.bricks.writable())
    with pytest.raises(NothingToDo):
        await admin.bricks.take_back(BrickId(2), dry_run=False)


async def test_an_unknown_or_removed_brick_id_is_refused(admin: AdminNode) -> None:
    """The error lists the known bricks."""
    admin.storage.stand(6, BrickAdminState.REMOVED)
    for number in (0, 6, 99):
        with pytest.raises(UnknownBrick, match="known bricks: 1, 2, 3, 4, 5"):
            await admin.bricks.drain(BrickId(number), force=True, dry_run=False)
        with pytest.raises(UnknownBrick):
            await admin.bricks.weigh(BrickId(number), 1.0)


async def test_weigh_changes_the_placement_weight(admin: AdminNode) -> None:
    """Both the record and later placements use the new weight."""
    report = await admin.bricks.weigh(BrickId(4), 2.5)
    assert report.weight == 2.5
    (candidate,) = [candidate for candidate in admin.storage.bricks.writable() if candidate.brick == 4]
    assert candidate.weight == 2.5
    with pytest.raises(BadConfig):
        await admin.bricks.weigh(BrickId(4), 0.0)


async def test_balance_moves_at_most_20_percent_more_than_the_minimum(admin: AdminNode) -> None:
    """A dry run reports the minimum and moves nothing."""
    await admin.storage.fill(20)
    admin.storage.add_brick(7)
    preview = await admin.bricks.balance(dry_run=True, show=admin.shown.append)
    assert preview.least > 0
    assert preview.bytes_to_move <= 1.2 * preview.least
    assert not (await admin.register.held(SEVEN)).shards
    await admin.bricks.balance(dry_run=False, show=admin.shown.append)
    await run_rebalance(admin)
    assert 0 < admin.storage.rebalancer.status().bytes_moved <= 1.2 * preview.least


async def test_a_cancelled_add_leaves_no_partial_state(admin: AdminNode, tmp_path: Path) -> None:
    """The brick records and the node identity stay consistent."""
    with trio.CancelScope() as scope:
        scope.cancel()
        await admin.bricks.add(tmp_path / "new", 1.0, "")
    present = {record.id for record in admin.register.present()}
    assert present == {location.id for location in admin.places.identity.bricks}
