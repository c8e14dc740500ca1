"""Reads of a 4+2 segment while bricks do not respond."""

import errno
import random
import threading

import pytest
import trio

from dwd.model.errors import BrickFault, SegmentLost
from dwd.model.protection import Protection
from dwd.model.topology import BrickAdminState
from dwd.storage.segments.segments import Segments, new_buffer
from tests.unit.fixtures.brick_set import VOLUME, make, record

CONTENT = random.Random(1).randbytes(300_000)


def fault(code):
    error = BrickFault("no reply")
    error.__cause__ = OSError(code, "")
    return error


class StoredSegment:
    async def write(self, path):
        self.bricks, disks = make(path, 6)
        self.segments = Segments(VOLUME, self.bricks, Protection(4, 2))
        buffer = new_buffer(len(CONTENT))
        buffer[: len(CONTENT)] = CONTENT
        self.segment = await self.segments.write(1, buffer, len(CONTENT))
        self.disks = [disks[brick_id] for brick_id in self.segment.bricks]
        self.connected = threading.Event()

    def disconnect(self, disks, code=errno.EHOSTUNREACH, **changes):
        for disk in disks:

            def reopen(disk=disk):
                if not self.connected.is_set():
                    raise fault(code)
                return disk

            self.bricks.detach(disk.id)
            self.bricks.expect(record(disk.id, disk.uuid, **changes), reopen, "disconnected")

    async def read(self):
        with trio.fail_after(20):
            return await self.segments.read(self.segment, 0, len(CONTENT))

    async def read_until(self, recover):
        async def recover_later():
            await trio.sleep(0.4)
            recover()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(recover_later)
            return await self.read()


@pytest.fixture
async def stored(tmp_path):
    stored = StoredSegment()
    await stored.write(tmp_path)
    return stored


@pytest.mark.parametrize("missing", [0, 2])
async def test_a_read_waits_for_unreachable_bricks(stored, missing):
    for index in range(missing):
        stored.disks[index].remove_shard(1, index)
    stored.disconnect(stored.disks[missing:3])
    assert await stored.read_until(stored.connected.set) == CONTENT


async def test_a_read_is_repeated_if_it_times_out_on_bricks_that_answer_probes(stored):
    for disk in stored.disks[:3]:
        disk.read_failure = fault(errno.EHOSTUNREACH)
    assert await stored.read_until(lambda: setattr(stored.disks[0], "read_failure", None)) == CONTENT


async def test_a_read_waits_for_a_slow_disk_that_it_cannot_do_without(stored, monkeypatch):
    monkeypatch.setattr("dwd.storage.segments.reader._REPLY_TIMEOUT_S", 0.01)
    stored.disconnect(stored.disks[4:], errno.ENOENT)
    stored.disks[0].read_gate = gate = threading.Event()
    assert await stored.read_until(gate.set) == CONTENT


@pytest.mark.parametrize("cause", [{"code": errno.ENOENT}, {"admin_state": BrickAdminState.REMOVED}])
async def test_a_read_does_not_wait_for_missing_or_removed_bricks(stored, cause):
    stored.disconnect(stored.disks[:3], **cause)
    with pytest.raises(SegmentLost):
        await stored.read()


async def test_a_read_does_not_wait_for_a_deleted_segment(stored):
    for index in range(4):
        stored.disks[index].remove_shard(1, index)
    stored.disconnect(stored.disks[4:])
    with pytest.raises(SegmentLost):
        await stored.read()


async def test_a_read_fails_once_the_outage_has_lasted_too_long(stored, monkeypatch):
    monkeypatch.setattr("dwd.storage.segments.outage.OUTAGE_WAIT_S", 0.2)
    stored.disconnect(stored.disks[:3])
    with pytest.raises(SegmentLost):
        await stored.read()


async def test_a_read_that_keeps_timing_out_fails(stored, monkeypatch):
    monkeypatch.setattr("dwd.storage.segments.reader.OUTAGE_WAIT_S", 0.2)
    for disk in stored.disks[:3]:
        disk.read_failure = fault(errno.EHOSTUNREACH)
    with pytest.raises(SegmentLost):
        await stored.read()
