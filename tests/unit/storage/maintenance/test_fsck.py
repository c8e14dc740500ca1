"""Fsck findings for segments and shard files, on real brick directories. Other checks are in tests/integration."""

import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import cast
from unittest.mock import AsyncMock, Mock

from dwd.model.ids import NO_BRICK, BrickId, SegmentId, segment_id
from dwd.ports import DurableStore
from dwd.statemachine.schema.commands import MigrateShards
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.maintenance.fsck import Findings, Fsck
from dwd.wire.admin.reports import FINDINGS_MAX
from tests.unit.fixtures.storage_node import StorageNode, flip


def _fsck(storage: StorageNode) -> Fsck:
    no_store = cast("DurableStore", None)
    log = cast("Consensus", storage.log)
    return Fsck(log, storage.metadata, storage.segments, storage.garbage, no_store, Mock(), AsyncMock(), Mock())


async def _verify(storage: StorageNode, findings: Findings, *, read_bytes: bool = True) -> tuple[int, int]:
    numbers = [segment.id for segment in storage.state.segments(b"S")]
    return await _fsck(storage).verify_segments(numbers, findings, lambda: None, read_bytes=read_bytes)


async def _check(storage: StorageNode, *, read_bytes: bool = True) -> tuple[Findings, int]:
    """Check the records against the shard files, and the shard files against the records."""
    findings = Findings()
    shards, _ = await _verify(storage, findings, read_bytes=read_bytes)
    for brick in storage.segments.bricks:
        await _fsck(storage).find_unreferenced(brick, findings)
    return findings, shards


def _codes(findings: Findings) -> Mapping[str, int]:
    codes = [finding.code for finding in findings.rows()]
    return {code: codes.count(code) for code in codes}


async def test_unreadable_segments_are_not_counted_as_verified(tmp_path: Path) -> None:
    """A segment counts as verified with up to m shards missing, because its data can still be reconstructed."""
    storage = StorageNode(tmp_path)
    segment, other = await storage.fill(2)
    lengths = [
        found.length for segment in (segment, other) if (found := storage.state.find_segment(segment)) is not None
    ]
    for missing, verified in ((0, sum(lengths)), (2, sum(lengths)), (3, lengths[1])):
        for index in range(missing):
            storage.shard(segment, index).unlink(missing_ok=True)
        assert await _verify(storage, Findings()) == (12 - missing, verified)
    assert (await _verify(storage, Findings(), read_bytes=False))[1] == 0


async def test_a_healthy_volume_has_no_findings(tmp_path: Path) -> None:
    """Every shard is counted."""
    storage = StorageNode(tmp_path)
    await storage.fill(3)
    findings, shards = await _check(storage)
    assert (findings.total, findings.rows(), findings.limits(), shards) == (0, (), "", 18)


async def test_a_missing_brick_is_reported_as_one_finding(tmp_path: Path) -> None:
    """The row has the shard count, the first segment ids and the remedy, whether or not data is read."""
    storage = StorageNode(tmp_path)
    segments = await storage.fill(9, 100)
    await storage.hide(1)
    for read_bytes in (True, False):
        findings, shards = await _check(storage, read_bytes=read_bytes)
        assert (findings.total, shards) == (9, 45)
        (row,) = findings.rows()
        assert (row.code, row.severity, row.subject, row.count) == ("degraded-segment", "warning", "brick 1", 9)
        assert "9 shards cannot be read: the brick is offline; in segments " in row.detail
        assert sum(f"{segment:016x}" in row.detail for segment in segments) == 5
        assert row.detail.endswith(" and 4 more")
        assert "brick" in row.remedy
    await storage.hide(2)
    await storage.hide(3)
    flip(storage.shard(segments[0], _index_on(storage, segments[0], 4)))
    findings, _ = await _check(storage)
    assert [(row.code, row.severity, row.count) for row in findings.rows()] == [("lost-segment", "error", 9)] * 3 + [
        ("lost-segment", "error", 1)
    ]
    assert "9 of these segments have too few shards left" in findings.rows()[0].detail
    assert findings.total == 28


async def test_an_unplaced_shard_is_reported_as_having_no_brick(tmp_path: Path) -> None:
    storage = StorageNode(tmp_path)
    segment = (await storage.fill(1))[0]
    record = storage.state.find_segment(segment)
    assert record is not None
    storage.do(MigrateShards(segment, record.bricks, (NO_BRICK, *record.bricks[1:])))
    (row,) = [row for row in (await _check(storage))[0].rows() if row.code == "degraded-segment"]
    assert (row.subject, row.detail) == (
        "no brick",
        f"1 shard could not be placed on any brick; in segments {segment:016x}",
    )


def _index_on(storage: StorageNode, segment: SegmentId, brick: int) -> int:
    record = storage.state.find_segment(segment)
    assert record is not None
    return record.bricks.index(BrickId(brick))


async def test_each_damaged_shard_is_a_separate_finding(tmp_path: Path) -> None:
    """A segment with more than m damaged or missing shards in total is reported as lost."""
    storage = StorageNode(tmp_path)
    segment = (await storage.fill(1))[0]
    record = storage.state.find_segment(segment)
    assert record is not None
    await storage.hide(record.bricks[0])
    flip(storage.shard(segment, 1))
    assert _codes((await _check(storage))[0]) == {"damaged-shard": 1, "degraded-segment": 1}
    storage.shard(segment, 2).unlink()
    findings = (await _check(storage))[0]
    assert _codes(findings) == {"lost-segment": 3}
    assert {finding.severity for finding in findings.rows()} == {"error"}


async def test_fallback_segments_are_one_informational_finding(tmp_path: Path) -> None:
    """The finding requires no action, so it does not count toward the total."""
    storage = StorageNode(tmp_path, bricks=4)
    await storage.fill(2)
    findings = (await _check(storage))[0]
    (row,) = findings.rows()
    assert (row.code, row.severity, row.subject, row.count) == ("fallback-segment", "info", "2 segments", 2)
    assert findings.total == 0
    assert "2+2 until 4+2 fits" in row.detail


async def test_an_unreferenced_shard_file_is_reported(tmp_path: Path) -> None:
    """This includes a shard whose record names another brick. In-flight and claimed segments are exempt."""
    storage = StorageNode(tmp_path, bricks=7)
    segment = (await storage.fill(1))[0]
    record = storage.state.find_segment(segment)
    assert record is not None
    other = next(number for number in range(1, 8) if number not in record.bricks)
    shutil.copy(storage.shard(segment, 0), storage.shard(segment, 0, other))
    unrecorded = segment_id(storage.metadata.epoch, 99)
    shutil.copy(
        storage.shard(segment, 0), storage.path(1) / "shards" / f"{unrecorded % 256:02x}" / f"{unrecorded:016x}.0"
    )
    findings = (await _check(storage))[0]
    assert _codes(findings) == {"stray-shard": 2}
    assert f"on brick {other}" in " ".join(finding.subject for finding in findings.rows())
    storage.segments.in_flight.add(unrecorded)
    with storage.claims.claim(segment):
        assert (await _check(storage))[0].total == 0


def test_findings_are_bounded() -> None:
    """The first findings are kept, all are counted, and the report states how many are omitted."""
    findings = Findings()
    for number in range(FINDINGS_MAX + 5):
        findings.add("stray-shard", "warning", str(number), "", "")
    assert (len(findings.rows()), findings.total) == (FINDINGS_MAX, FINDINGS_MAX + 5)
    findings.add_limit("brick 3 is large")
    assert findings.limits() == "5 findings beyond the first 1000 are not listed; brick 3 is large"
