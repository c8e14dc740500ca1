"""The `where` and `what-if` reports, checked exactly against real brick directories."""

from collections.abc import AsyncIterator
from itertools import combinations
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from dwd.codec.budget import Budget
from dwd.model.cluster import NodeAdminState
from dwd.model.errors import NamespaceRefusal, Refusal, UnknownBrick
from dwd.model.ids import ROOT, NodeId, ShardIndex
from dwd.model.protection import Protection
from dwd.model.topology import BrickAdminState
from dwd.statemachine.schema.commands import FileData, Link, PutNode, SetPolicy, StoreData, Unlink
from dwd.wire.admin.bricks import ExposureRow
from dwd.wire.admin.protection import WhatIfLoseRequest, WhatIfReport, WhereReport, WhereRequest
from tests.unit.fixtures.admin_node import AdminNode
from tests.unit.fixtures.storage_node import DIRECTORY, LENGTH

pytestmark = pytest.mark.usefixtures("both_versions")


@pytest.fixture
async def admin(tmp_path: Path) -> AsyncIterator[AdminNode]:
    """Six bricks, 4+2."""
    made = AdminNode(tmp_path)
    yield made
    made.data.close()


def total_shard_bytes(admin: AdminNode) -> int:
    """Return the total size of all shard files."""
    return sum(path.stat().st_size for path in admin.storage.directory.glob("*/shards/*/*") if path.is_file())


async def where(admin: AdminNode, path: str, limit: int = 100) -> WhereReport:
    """Send a `where` request through the admin protocol."""
    return await admin.request(WhereReport, "where", WhereRequest(path=path, limit=limit))


async def test_where_reports_the_placement_of_a_file(admin: AdminNode) -> None:
    """Covers its segments and their bricks, the actual size of the shard files, and the margin."""
    number = admin.storage.make(b"file")
    first = await admin.storage.write(number)
    await admin.storage.write(number, offset=LENGTH)
    found = await where(admin, "/file")
    assert (found.kind, found.files, found.size, found.segments_total) == ("file", 1, 2 * LENGTH, 2)
    assert (found.margin, found.unreadable, found.zero_margin, found.inline) == (2, 0, 0, 0)
    assert found.used == total_shard_bytes(admin)
    placement = found.segments[0]
    assert (placement.segment, placement.bricks, placement.protection) == (f"{first.id:016x}", first.bricks, "4+2")
    assert (placement.bytes, placement.extents, placement.margin, placement.missing) == (LENGTH, 1, 2, ())
    assert [share.shards for share in found.bricks] == [2] * 6
    assert sum(share.used for share in found.bricks) == found.used


async def test_where_reports_missing_shards(admin: AdminNode) -> None:
    """An offline brick reduces the margin and is listed with its condition."""
    segment = await admin.storage.write(admin.storage.make(b"file"))
    for lost, margin in ((1, 1), (2, 0), (3, -1)):
        await admin.storage.hide(lost)
        found = await where(admin, "/file")
        assert found.margin == margin
        assert found.segments[0].missing == tuple(i for i, b in enumerate(segment.bricks) if b <= lost)
        assert [share.state for share in found.bricks] == ["missing"] * lost + ["online"] * (6 - lost)
    found = await where(admin, "/file")
    assert (found.unreadable, found.zero_margin) == (LENGTH, 0)


async def test_where_reports_totals_for_a_directory(admin: AdminNode) -> None:
    """Totals are exact even if only some segments are listed. A hard-linked file counts once."""
    below = admin.storage.make(b"below", mode=DIRECTORY)
    deeper = admin.storage.make(b"deeper", below, DIRECTORY)
    for i in range(3):
        await admin.storage.write(admin.storage.make(b"%d" % i, below))
    twice = admin.storage.make(b"twice", deeper)
    await admin.storage.write(twice)
    admin.storage.do(Link(twice, below, b"again"))
    await admin.storage.write(admin.storage.make(b"elsewhere"))
    found = await where(admin, "/below", limit=2)
    assert (found.kind, found.files, found.size) == ("directory", 4, 4 * LENGTH)
    assert (found.segments_total, len(found.segments)) == (4, 2)
    assert found.used == total_shard_bytes(admin) * 4 // 5
    root_report = await where(admin, "/", limit=0)
    assert (root_report.files, root_report.used, root_report.segments) == (5, total_shard_bytes(admin), ())


async def test_where_refuses_invalid_paths(admin: AdminNode) -> None:
    """Covers a missing path, a path through a file and a relative path."""
    admin.storage.make(b"file")
    for path in ("/absent", "/file/below"):
        with pytest.raises(NamespaceRefusal, match=path):
            await where(admin, path)
    with pytest.raises(Refusal, match="beginning with /"):
        await where(admin, "file")


async def test_where_accepts_escaped_bytes_in_names(admin: AdminNode) -> None:
    """Non-UTF-8 bytes and backslashes are escaped as in shown_name()."""
    admin.storage.make(b"\xff\\x")
    assert (await where(admin, r"/\xff\\x")).kind == "file"


async def what_if(admin: AdminNode, *lost: object, limit: int = 20) -> WhatIfReport:
    """Send a `what-if lose` request through the admin protocol."""
    request = WhatIfLoseRequest(lost=tuple(map(str, lost)), limit=limit)
    return await admin.request(WhatIfReport, "what-if lose", request)


async def test_what_if_predicts_the_effect_of_losing_up_to_three_bricks(admin: AdminNode) -> None:
    """For every such set of bricks, the report matches the margins computed from the segment records."""
    plain, single, mirrored = (admin.storage.make(name) for name in (b"plain", b"single", b"mirrored"))
    admin.storage.do(SetPolicy(single, Protection(1, 0)))
    admin.storage.do(SetPolicy(mirrored, Protection(1, 1)))
    segments = {number: await admin.storage.write(number) for number in (plain, single, mirrored)}
    for count in (1, 2, 3):
        for lost in combinations(range(1, 7), count):
            margins = {n: s.protection.m - len(set(s.bricks) & set(lost)) for n, s in segments.items()}
            touched = {n for n, s in segments.items() if set(s.bricks) & set(lost)}
            found: dict[str, ExposureRow] = {row.fate: row for row in (await what_if(admin, *lost)).exposed}
            for outcome, numbers in (
                ("unreadable", {n for n in touched if margins[n] < 0}),
                ("zero-margin", {n for n in touched if margins[n] == 0}),
                ("degraded", {n for n in touched if margins[n] > 0}),
            ):
                assert (outcome in found) == bool(numbers)
                if numbers:
                    assert (found[outcome].files, found[outcome].segments) == (len(numbers), len(numbers))
                    assert found[outcome].bytes == LENGTH * len(numbers)
                    assert len(found[outcome].some) == len(numbers)


async def test_what_if_includes_bricks_that_are_already_missing(admin: AdminNode) -> None:
    """The margin reflects both the missing and the named brick. A node name stands for all its bricks."""
    await admin.storage.fill(30)
    await admin.storage.hide(6)
    found = await what_if(admin, 1, limit=3)
    assert (found.lost, found.missing_now, found.files, found.bytes) == ((1,), (6,), 30, 30 * LENGTH)
    (row,) = found.exposed
    assert (row.fate, row.files, len(row.some), row.some[0]) == ("zero-margin", 30, 3, "/file 0")
    assert found.rebuild_bytes == brick_shard_bytes(admin, 1) * 2
    assert (await what_if(admin, "node:1")).exposed[0].fate == "unreadable"


async def test_inline_data_is_lost_only_with_the_metadata(admin: AdminNode) -> None:
    """Losing bricks does not affect it, but losing the only node does. A file with both kinds of data counts once."""
    small, mixed = admin.storage.make(b"small"), admin.storage.make(b"mixed")
    await admin.storage.write(mixed)
    inline = (FileData(small, (), ((0, b"abc"),)), FileData(mixed, (), ((LENGTH, b"defg"),)))
    admin.storage.do(StoreData(None, inline))
    found = await what_if(admin, *range(1, 7))
    assert (found.files, found.bytes) == (2, LENGTH + 7)
    assert found.exposed == (ExposureRow(fate="unreadable", files=1, bytes=LENGTH, segments=1, some=("/mixed",)),)
    (row,) = (await what_if(admin, "node:1")).exposed
    assert row == ExposureRow(fate="unreadable", files=2, bytes=LENGTH + 7, segments=1, some=("/small", "/mixed"))


@pytest.mark.parametrize(("spare", "outcome"), [(1, "degraded"), (0, "zero-margin"), (-1, "unreadable")])
async def test_the_margin_of_metadata_is_the_number_of_spare_voters(
    admin: AdminNode, spare: int, outcome: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a majority no file is readable, however many shards remain, and nothing is healed."""
    monkeypatch.setattr(admin.placement_reports, "spare_voters", lambda _: spare)
    await admin.storage.fill(1)
    admin.storage.add_brick(7)
    admin.storage.do(StoreData(None, (FileData(admin.storage.make(b"small"), (), ((0, b"abc"),)),)))
    found = await what_if(admin, 7)
    (row,) = found.exposed
    assert (row.fate, row.files, row.bytes) == ((outcome, 2, LENGTH + 3) if spare < 0 else (outcome, 1, 3))
    assert ("too few voters" in found.warning, found.seconds is None) == (spare < 0, spare < 0)


async def test_what_if_accepts_a_witness_node(admin: AdminNode) -> None:
    """A witness has a vote but no bricks. A removed node has neither."""
    await admin.storage.fill(1)
    first = PutNode(NodeId(1), "one", "10.0.0.1:7420", "eu", "z", "r", NodeAdminState.ACTIVE, witness=False)
    admin.storage.do(first)
    record = admin.storage.state.find_node(NodeId(1))
    assert record is not None
    admin.storage.state.put_node(replace(record, id=NodeId(3), name="three", witness=True))
    admin.storage.state.put_node(replace(record, id=NodeId(4), name="four", admin_state=NodeAdminState.REMOVED))
    found = await what_if(admin, "node:3")
    assert (found.lost, "too few voters" in found.warning) == ((), True)
    with pytest.raises(UnknownBrick):
        await what_if(admin, "node:4")


def brick_shard_bytes(admin: AdminNode, brick: int) -> int:
    """Return the total size of one brick's shard files."""
    return sum(path.stat().st_size for path in admin.storage.path(brick).glob("shards/*/*"))


async def test_a_shard_known_to_be_damaged_counts_as_missing(admin: AdminNode) -> None:
    """A damaged shard reduces the margin until it is repaired."""
    segment = await admin.storage.write(admin.storage.make(b"file"))
    bad = next(i for i, brick in enumerate(segment.bricks) if brick != 1)
    admin.storage.healer.damaged(segment.id, ShardIndex(bad))
    assert (await where(admin, "/file")).margin == 1
    assert (await where(admin, "/file")).segments[0].missing == (bad,)
    assert (await what_if(admin, 1)).exposed[0].fate == "zero-margin"


async def test_what_if_reports_the_rebuild_rate_and_its_source(admin: AdminNode) -> None:
    """The rate is the budget if one is set. With no other information it is an assumed value."""
    admin.storage.add_brick(7)
    await admin.storage.fill(1)
    lost = next(segment.bricks[0] for segment in admin.storage.state.segments(b"S"))
    found = await what_if(admin, lost)
    assert found.rate_is == "assumed"
    assert found.seconds
    assert (found.waiting, found.warning) == (0, "")
    admin.storage.throttle.budget = Budget(bytes_per_s=1000)
    found = await what_if(admin, lost)
    assert (found.rate_is, found.rate) == ("budget", 1000)
    assert found.seconds == 5 * found.rebuild_bytes / 1000  # four shards are read for each one written


async def test_what_if_gives_no_rebuild_time_without_a_spare_brick(admin: AdminNode) -> None:
    """With six bricks for six shards it reports the waiting shards instead. A seventh brick covers one loss."""
    await admin.storage.fill(3)
    found = await what_if(admin, 1, 2)
    assert (found.seconds, found.waiting, found.exposed[0].fate) == (None, 6, "zero-margin")
    assert "until a brick is added" in found.warning
    found = await what_if(admin, 1, 2, 3)
    assert (found.seconds, found.waiting, found.exposed[0].fate) == (0, 0, "unreadable")  # nothing to rebuild
    admin.storage.add_brick(7)
    assert (await what_if(admin, 1)).waiting == 0
    found = await what_if(admin, 1, 2)
    assert (found.seconds, found.waiting) == (None, 3)
    admin.storage.stand(7, BrickAdminState.DRAINING)
    assert (await what_if(admin, 1)).waiting == 3


async def test_what_if_refuses_unknown_bricks_and_nodes(admin: AdminNode) -> None:
    """Removed bricks and an empty list are refused too."""
    admin.storage.stand(6, BrickAdminState.REMOVED)
    for name in ("7", "6", "node:2", "x", "-1", "9" * 20):
        with pytest.raises(UnknownBrick):
            await what_if(admin, 1, name)
    with pytest.raises(Refusal, match="at least one brick"):
        await what_if(admin)


async def test_what_if_labels_a_deleted_file_that_is_still_open(admin: AdminNode) -> None:
    number = admin.storage.make(b"file")
    await admin.storage.write(number)
    admin.storage.do(Unlink(ROOT, b"file"))
    (row,) = (await what_if(admin, 1)).exposed
    assert row.some == (f"(deleted but still open: inode {number})",)


async def test_a_where_query_can_be_cancelled(admin: AdminNode) -> None:
    """A client that disconnects stops the tree walk."""
    await admin.storage.fill(2)
    with trio.CancelScope() as scope:
        scope.cancel()
        await where(admin, "/")
    assert scope.cancelled_caught
