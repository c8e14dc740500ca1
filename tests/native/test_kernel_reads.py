"""Each READ that native threads accept gets exactly one reply, or is given back. A socket stands for the kernel."""

import errno
import math
import os
import random
import select
import socket
import struct
from contextlib import closing

import pytest

from dwd.codec.places import Source, SourceKind, encode_place
from dwd.model.units import MIB
from dwd.system.native._native import ExtentMap, KernelReads
from dwfs.cache.native_policy import WINDOW_BYTES
from tests.harness.time_limits import HANG_S
from tests.mount.volume import wait_until
from tests.native.mapped_volume import MappedVolume, hung, new_reader
from tests.unit.fixtures.storage_node import flip

FH = 7


def request(unique, offset, size=4096, fh=FH, opcode=15):
    return struct.pack("<IIQ24xQQI20x", 80, opcode, unique, fh, offset, size)


class Kernel:
    def __init__(self, volume, segment, places):
        self.volume, self.data, self.places = volume, volume.storage.model[volume.number], ExtentMap(places)
        self.shard, self.lane = volume.storage.shard(segment.id, 0), segment.bricks[0]
        self._ours, self._device = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._ours.settimeout(HANG_S)
        self.wakeup, self.reads = os.eventfd(0), None
        self.use(volume.reader)

    def use(self, reader):
        self.reads = KernelReads(reader, self._device.fileno(), self.wakeup)
        self.grant()

    def grant(self):
        self.reads.grant(FH, len(self.data), math.inf)
        self.reads.set_window(FH, 0, self.places, math.inf)

    def reply(self):
        message = self._ours.recv(MIB)
        length, error, unique = struct.unpack_from("<IiQ", message)
        assert (length, error) == (len(message), 0)
        return unique, message[16:]

    def has_reply(self):
        return bool(select.select([self._ours], [], [], 0)[0])

    def failed(self):
        os.eventfd_read(self.wakeup)
        return self.reads.take_back(math.inf)

    def close(self):
        self._ours.close()
        self.reads.stop()
        self._device.close()
        os.close(self.wakeup)


@pytest.fixture
async def kernel(tmp_path):
    with closing(MappedVolume(tmp_path)) as volume:
        segment = await volume.storage.write(volume.number, MIB - 5)
        with closing(Kernel(volume, segment, await volume.places(is_local=True))) as made:
            yield made


async def test_a_read_ends_with_the_file_and_is_counted(kernel):
    assert kernel.reads.offer(request(2, MIB - 4096))
    assert kernel.reply() == (2, kernel.data[MIB - 4096 :])
    usage, windows = kernel.reads.collect(FH)
    assert (usage[:2], windows) == ((1, 4091), [0])


async def test_a_read_may_span_two_windows(kernel):
    volume = kernel.volume
    await volume.storage.store(volume.number, b"0123456789", WINDOW_BYTES - 5)
    kernel.reads.grant(FH, WINDOW_BYTES + 5, math.inf)
    for index in (0, 1):
        assert not kernel.reads.offer(request(2, WINDOW_BYTES - 7))
        kernel.reads.set_window(FH, index, ExtentMap(await volume.places(index * WINDOW_BYTES)), math.inf)
    assert kernel.reads.offer(request(2, WINDOW_BYTES - 7))
    assert kernel.reply() == (2, b"\0\0" + b"0123456789")


async def test_only_a_mapped_read_of_a_granted_handle_is_accepted(kernel):
    others = [
        request(2, 0, fh=FH + 256),
        request(2, 0, opcode=28),
        request(2, MIB),
        request(2, 0, 0),
        request(2, 0)[:-1],
    ]
    assert not any(map(kernel.reads.offer, [*others, request(2, 2**64 - 1), request(2, 0, MIB + 1)]))
    partial = ExtentMap(((0, encode_place(9, [Source(SourceKind.HOLE, 0, 0, 9)])),))
    for end in (
        lambda: kernel.reads.withdraw(FH),
        lambda: kernel.reads.grant(FH, MIB, 0),
        lambda: kernel.reads.set_window(FH, 0),
        lambda: kernel.reads.set_window(FH, 0, kernel.places, 0),
        lambda: kernel.reads.set_window(FH, 0, partial, math.inf),
        kernel.reads.stop,
    ):
        kernel.grant()
        end()
        assert not kernel.reads.offer(request(2, 0))


async def test_a_failed_read_is_given_back_unchanged(kernel):
    flip(kernel.shard, 5000)
    assert kernel.reads.offer(request(2, 0))
    assert [returned[:3] for returned in kernel.failed()] == [(request(2, 0), FH, 0)]
    assert (kernel.has_reply(), kernel.reads.pending()) == (False, 0)


@pytest.mark.parametrize("ending", ["withdrawn and granted again", "expired"])
async def test_a_read_whose_grant_ends_meanwhile_is_not_answered(kernel, ending):
    kernel.use(new_reader(kernel.volume.context, reads_max=1))
    with hung(kernel.shard):
        assert kernel.reads.offer(request(2, 0))
        assert kernel.reads.offer(request(4, MIB // 2))
        if ending == "expired":
            kernel.reads.grant(FH, MIB, 0)
        else:
            kernel.reads.withdraw(FH)
            kernel.grant()
    returned = []
    while len(returned) < 2:
        returned += kernel.failed()
    assert (returned[1][3], kernel.has_reply()) == (errno.ESTALE, False)


async def test_a_hung_disk_holds_one_thread_and_delays_no_other_brick(kernel):
    kernel.use(reader := new_reader(kernel.volume.context, stall_s=0.01))
    with hung(kernel.shard):
        assert kernel.reads.offer(request(2, 0))
        wait_until(lambda: (kernel.lane, 0, 0, 0, errno.ETIMEDOUT) in reader.collect_lanes(), "the lane stalls")
        assert kernel.reads.take_back(0) == [(request(2, 0), FH, 0, errno.ETIMEDOUT)]
        for _ in range(20):
            assert kernel.reads.offer(request(4, 0))
            assert [returned[3] for returned in kernel.failed()] == [errno.EBUSY]
        assert kernel.reads.offer(request(6, MIB // 2))
        assert kernel.reply() == (6, kernel.data[MIB // 2 :][:4096])


async def test_each_request_has_one_outcome_however_it_races_with_python(kernel):
    rng, offsets, ended = random.Random(1), {}, []

    def collect(timeout_s):
        ended.extend(int.from_bytes(returned[0][8:16], "little") for returned in kernel.reads.take_back(timeout_s))
        while kernel.has_reply():
            unique, data = kernel.reply()
            assert data == kernel.data[offsets[unique] :][:4096]
            ended.append(unique)

    for unique in range(2000):
        if kernel.reads.offer(request(unique, offset := rng.randrange(MIB - 5))):
            offsets[unique] = offset
        if rng.random() < 0.02:
            kernel.reads.withdraw(FH)
            kernel.grant()
        collect(0 if rng.random() < 0.05 else math.inf)
    while kernel.reads.pending() or kernel.has_reply():
        collect(math.inf)
    assert sorted(ended) == list(offsets) != []


async def test_the_first_read_after_a_rest_wakes_python(kernel):
    assert kernel.reads.rest()
    assert kernel.reads.offer(request(2, 0))
    assert (os.eventfd_read(kernel.wakeup), kernel.reads.rest()) == (1, False)
