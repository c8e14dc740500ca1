"""What fsck says of segments and of shard files, on real brick folders; the rest is in tests/integration."""

import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import cast
from unittest.mock import AsyncMock

from dwd.consensus.consensus import Consensus
from dwd.maintenance.fsck import Findings, Fsck
from dwd.model.ids import NO_BRICK, BrickId, SegmentId, segment_id
from dwd.ports import DurableStore
from dwd.statemachine.schema.commands import MigrateShards
from dwd.wire.admin.reports import FINDINGS_MAX
from tests.unit.fixtures.plant import Plant, flip


def _fsck(plant: Plant) -> Fsck:
    nothing = cast("DurableStore", None)
    log = cast("Consensus", plant.log)
    return Fsck(log, plant.metadata, plant.segments, plant.garbage, nothing, plant.snapshot, AsyncMock())


async def _verify(plant: Plant, findings: Findings, *, read_bytes: bool = True) -> tuple[int, int]:
    numbers = [segment.id for segment in plant.state.segments(b"S")]
    return await _fsck(plant).verify_segments(numbers, findings, lambda _: None, read_bytes=read_bytes)


async def _check(plant: Plant, *, read_bytes: bool = True) -> tuple[Findings, int]:
    """Both directions."""
    findings = Findings()
    shards, _ = await _verify(plant, findings, read_bytes=read_bytes)
    await _fsck(plant).find_strays(findings)
    return findings, shards


def _codes(findings: Findings) -> Mapping[str, int]:
    codes = [finding.code for finding in findings.rows()]
    return {code: codes.count(code) for code in codes}


async def test_what_cannot_be_read_is_not_counted_as_verified(tmp_path: Path) -> None:
    """A segment counts while m of its shards are missing, for the others give its bytes; not beyond."""
    plant = Plant(tmp_path)
    segment, other = await plant.fill(2)
    lengths = [found.length for one in (segment, other) if (found := plant.state.find_segment(one)) is not None]
    for missing, verified in ((0, sum(lengths)), (2, sum(lengths)), (3, lengths[1])):
        for index in range(missing):
            plant.shard(segment, index).unlink(missing_ok=True)
        assert await _verify(plant, Findings()) == (12 - missing, verified)
    assert (await _verify(plant, Findings(), read_bytes=False))[1] == 0


async def test_a_whole_volume_has_no_finding(tmp_path: Path) -> None:
    """And every shard is counted."""
    plant = Plant(tmp_path)
    await plant.fill(3)
    findings, shards = await _check(plant)
    assert (findings.total, findings.rows(), findings.limits(), shards) == (0, (), "", 18)


async def test_a_missing_brick_is_one_finding(tmp_path: Path) -> None:
    """However much it has: the row has the count, the first names and the remedy, whether bytes are read or not."""
    plant = Plant(tmp_path)
    segments = await plant.fill(9, 100)
    await plant.hide(1)
    for read_bytes in (True, False):
        findings, shards = await _check(plant, read_bytes=read_bytes)
        assert (findings.total, shards) == (9, 45)
        (row,) = findings.rows()
        assert (row.code, row.severity, row.subject, row.count) == ("degraded-segment", "warning", "brick 1", 9)
        assert "9 shards cannot be read: the brick is offline; in segments " in row.detail
        assert sum(f"{segment:016x}" in row.detail for segment in segments) == 5
        assert row.detail.endswith(" and 4 more")
        assert "brick" in row.remedy
    await plant.hide(2)
    await plant.hide(3)
    flip(plant.shard(segments[0], _index_on(plant, segments[0], 4)))
    findings, _ = await _check(plant)
    assert [(row.code, row.severity, row.count) for row in findings.rows()] == [("lost-segment", "error", 9)] * 3 + [
        ("lost-segment", "error", 1)
    ]
    assert "9 of these segments have too few shards left" in findings.rows()[0].detail
    assert findings.total == 28


async def test_a_shard_that_never_had_a_brick(tmp_path: Path) -> None:
    """It is told as such."""
    plant = Plant(tmp_path)
    segment = (await plant.fill(1))[0]
    record = plant.state.find_segment(segment)
    assert record is not None
    plant.do(MigrateShards(segment, record.bricks, (NO_BRICK, *record.bricks[1:])))
    (row,) = [row for row in (await _check(plant))[0].rows() if row.code == "degraded-segment"]
    assert (row.subject, row.detail) == (
        "no brick",
        f"1 shard could not be placed on any brick; in segments {segment:016x}",
    )


def _index_on(plant: Plant, segment: SegmentId, brick: int) -> int:
    record = plant.state.find_segment(segment)
    assert record is not None
    return record.bricks.index(BrickId(brick))


async def test_damage_is_told_for_each_shard(tmp_path: Path) -> None:
    """Beside what is missing; more than m of both is a lost segment."""
    plant = Plant(tmp_path)
    segment = (await plant.fill(1))[0]
    record = plant.state.find_segment(segment)
    assert record is not None
    await plant.hide(record.bricks[0])
    flip(plant.shard(segment, 1))
    assert _codes((await _check(plant))[0]) == {"damaged-shard": 1, "degraded-segment": 1}
    plant.shard(segment, 2).unlink()
    findings = (await _check(plant))[0]
    assert _codes(findings) == {"lost-segment": 3}
    assert {finding.severity for finding in findings.rows()} == {"error"}


async def test_a_fallback_is_information(tmp_path: Path) -> None:
    """It is told once for all segments, and not counted: nothing is to be done that is not said."""
    plant = Plant(tmp_path, bricks=4)
    await plant.fill(2)
    findings = (await _check(plant))[0]
    (row,) = findings.rows()
    assert (row.code, row.severity, row.subject, row.count) == ("fallback-segment", "info", "2 segments", 2)
    assert findings.total == 0
    assert "2+2 until 4+2 fits" in row.detail


async def test_a_shard_where_no_record_names_it_is_a_stray(tmp_path: Path) -> None:
    """Also if its segment is named, but for another brick; what is in flight or claimed is none."""
    plant = Plant(tmp_path, bricks=7)
    segment = (await plant.fill(1))[0]
    record = plant.state.find_segment(segment)
    assert record is not None
    other = next(number for number in range(1, 8) if number not in record.bricks)
    shutil.copy(plant.shard(segment, 0), plant.shard(segment, 0, other))
    unnamed = segment_id(plant.metadata.epoch, 99)
    shutil.copy(plant.shard(segment, 0), plant.path(1) / "shards" / f"{unnamed % 256:02x}" / f"{unnamed:016x}.0")
    findings = (await _check(plant))[0]
    assert _codes(findings) == {"stray-shard": 2}
    assert f"on brick {other}" in " ".join(finding.subject for finding in findings.rows())
    plant.segments.in_flight.add(unnamed)
    with plant.claims.claim(segment):
        assert (await _check(plant))[0].total == 0


def test_findings_are_bounded() -> None:
    """The first are kept, all are counted, and the report says what it leaves out."""
    findings = Findings()
    for number in range(FINDINGS_MAX + 5):
        findings.add("stray-shard", "warning", str(number), "", "")
    assert (len(findings.rows()), findings.total) == (FINDINGS_MAX, FINDINGS_MAX + 5)
    findings.add_limit("brick 3 is large")
    assert findings.limits() == "5 findings beyond the first 1000 are not listed; brick 3 is large"
