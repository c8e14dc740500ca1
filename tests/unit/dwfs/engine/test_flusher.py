"""When dirty bytes are flushed, what waits for them, and what happens if the daemon cannot store them."""

import errno
import os
from collections.abc import Awaitable, Callable

import pytest
import trio
from trio.testing import MockClock

from dwd.model.errors import Fault, NamespaceRefusal, NoSpace, Unreachable
from dwd.model.ids import ROOT
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.region import DATA_UNCONFIRMED
from dwd.model.units import KIB, MIB
from dwd.wire.messages import Barrier, VolumeSpace
from dwfs.cache.dirty import BYTES_MAX
from dwfs.client.replies import DaemonFault
from dwfs.engine.flusher import FLUSH_AGE_S
from tests.unit.dwfs.engine.conftest import TIMEOUT_S, World


async def test_small_writes_are_batched(world: World, autojump_clock: MockClock) -> None:
    """They are sent as one store within a second."""
    opened = [await world.open(name) for name in (b"a", b"b", b"c")]
    for _, fh in opened:
        await world.files.write(fh, 0, b"content")
    await trio.sleep(FLUSH_AGE_S / 4)
    assert world.client.stores == []
    await trio.sleep(FLUSH_AGE_S)
    assert [len(files) for files, _, _ in world.client.stores] == [3]
    assert [world.stored(made.number) for made, _ in opened] == [b"content"] * 3


async def test_a_full_segment_is_flushed_at_once(world: World, autojump_clock: MockClock) -> None:
    """The remainder stays buffered."""
    _, fh = await world.open()
    for number in range(9):
        await world.files.write(fh, number * MIB, bytes([number]) * MIB)
    await trio.testing.wait_all_tasks_blocked()
    assert [size for _, size, _ in world.client.stores] == [SEGMENT_BYTES_MAX]
    assert world.dirty.waiting_bytes == MIB
    assert await world.read(fh, 8 * MIB, 3) == b"\x08\x08\x08"


async def test_fsync_sends_and_returns_when_it_is_durable(world: World, autojump_clock: MockClock) -> None:
    """Small writes go inline in the log, without a payload. With nothing dirty, fsync sends a barrier."""
    made, fh = await world.open()
    await world.files.write(fh, 0, b"x" * KIB)
    await world.files.fsync(fh)
    ((files, payload, durable),) = world.client.stores
    assert (payload, durable) == (0, True)
    assert files[0].inline == ((0, b"x" * KIB),)
    assert world.client.count_requests(Barrier) == 0
    await world.files.fsync(fh)
    assert len(world.client.stores) == world.client.count_requests(Barrier) == 1
    assert world.stored(made.number) == b"x" * KIB


async def test_fsync_waits_for_bytes_that_a_close_has_sent(world: World, autojump_clock: MockClock) -> None:
    """Both wait for an earlier write, and the first to wake sends everything written since."""
    world.welcome(exclusive=False)
    made, fh = await world.open()
    seen: list[bytes] = []

    async def finish(by: Callable[[int], Awaitable[None]]) -> None:
        await by(fh)
        seen.append(world.stored(made.number))

    earlier = world.client.open = trio.Event()
    await world.files.write(fh, 0, b"old")
    await trio.sleep(FLUSH_AGE_S)
    await world.files.write(fh, 0, b"new")
    async with trio.open_nursery() as nursery:
        for by in (world.files.flush, world.files.fsync):
            nursery.start_soon(finish, by)
        await trio.testing.wait_all_tasks_blocked()
        world.client.open = trio.Event()
        earlier.set()
        await trio.testing.wait_all_tasks_blocked()
        world.client.open.set()
    assert seen == [b"new"] * 2


async def test_fsync_times_out_and_keeps_the_dirty_bytes(world: World, autojump_clock: MockClock) -> None:
    """They stay readable, and are stored when the daemon recovers."""
    made, fh = await world.open()
    world.client.open = trio.Event()
    await world.files.write(fh, 0, b"content")
    begun = trio.current_time()
    with pytest.raises(Unreachable):
        await world.files.fsync(fh)
    assert trio.current_time() - begun == pytest.approx(TIMEOUT_S)
    assert await world.read(fh) == b"content"
    world.client.open.set()
    await world.flusher.drain()
    assert world.stored(made.number) == b"content"


async def test_a_write_to_a_full_buffer_waits_and_then_times_out(world: World, autojump_clock: MockClock) -> None:
    """The buffer never exceeds its limit, and writes succeed again once it drains."""
    _, fh = await world.open()
    world.client.open = trio.Event()
    full = BYTES_MAX // MIB - 1  # per-piece overhead uses up the last MiB
    for number in range(full):
        await world.files.write(fh, number * MIB, bytes(MIB))
    with pytest.raises(Unreachable, match="waiting for space in the write buffer"):
        await world.files.write(fh, full * MIB, bytes(MIB))
    assert world.dirty.weight <= BYTES_MAX
    world.client.open.set()
    await world.files.write(fh, 0, bytes(MIB))


async def test_a_failed_store_is_retried(world: World, autojump_clock: MockClock) -> None:
    """A daemon fault may be transient."""
    made, fh = await world.open()
    world.client.failures.extend([Fault("a brick is gone"), Fault("still")])
    await world.files.write(fh, 0, b"content")
    await world.files.fsync(fh)
    assert world.stored(made.number) == b"content"


@pytest.mark.parametrize(("code", "seconds"), [("brick-fault", TIMEOUT_S - 1), ("overloaded", 100 * TIMEOUT_S)])
async def test_a_transient_failure_loses_no_data(
    code: str, seconds: float, world: World, autojump_clock: MockClock
) -> None:
    """Bricks may be briefly offline, or the cluster leaderless. The file is closed and will not be rewritten."""
    made, fh = await world.open()
    world.client.failures.extend([DaemonFault(code, errno.EIO, "try again later")] * int(seconds))
    await world.files.write(fh, 0, b"content")
    world.files.release(fh)
    await trio.sleep(seconds + 10)
    assert world.stored(made.number) == b"content"


@pytest.mark.parametrize("number", [errno.EROFS, errno.EAGAIN])
async def test_a_batch_that_spans_two_realms_is_resent_file_by_file(
    number: int, world: World, autojump_clock: MockClock
) -> None:
    """Resending it whole would let the accepted files overwrite newer writes from other mounts."""
    world.welcome(exclusive=False)
    opened = [await world.open(name) for name in (b"one", b"two")]
    world.client.failures.append(NamespaceRefusal(number))
    for _, fh in opened:
        await world.files.write(fh, 0, b"content")
    await trio.sleep(10)
    assert [len(files) for files, _, _ in world.client.stores] == [1, 1]
    assert [world.stored(made.number) for made, _ in opened] == [b"content"] * 2


async def test_a_sealed_file_fails_alone(world: World, autojump_clock: MockClock) -> None:
    """The daemon refuses the batch, and then the sealed file."""
    world.welcome(exclusive=False)
    (sealed, sealed_fh), (other, other_fh) = [await world.open(name) for name in (b"sealed", b"other")]
    world.client.failures.extend([NamespaceRefusal(errno.EPERM)] * 2)
    for fh in (sealed_fh, other_fh):
        await world.files.write(fh, 0, b"content")
    await trio.sleep(10)
    await world.files.fsync(other_fh)
    with pytest.raises(NamespaceRefusal, match="EPERM"):
        await world.files.fsync(sealed_fh)
    assert (world.stored(sealed.number), world.stored(other.number)) == (b"", b"content")


async def test_a_store_is_retried_while_its_realm_is_frozen(world: World, autojump_clock: MockClock) -> None:
    """Each refusal takes the daemon 25 s, and a realm is unfrozen within two minutes."""
    world.welcome(exclusive=False)
    made, fh = await world.open()
    world.client.failures.extend([NamespaceRefusal(errno.EAGAIN)] * 6)
    await world.files.write(fh, 0, b"content")
    await world.files.fsync(fh)
    assert world.stored(made.number) == b"content"


async def test_a_store_is_abandoned_if_the_bricks_stay_offline(world: World, autojump_clock: MockClock) -> None:
    """Otherwise dirty data would fill the mount's memory and block all writers."""
    _, fh = await world.open()
    world.client.failures.extend([DaemonFault("brick-fault", errno.EIO, "none takes a shard")] * 100)
    await world.files.write(fh, 0, b"content")
    await trio.sleep(TIMEOUT_S + 10)
    assert len(world.dirty) == 0
    with pytest.raises(NamespaceRefusal, match="could not be stored"):
        await world.files.fsync(fh)


@pytest.mark.parametrize(
    ("failures", "number"), [([NoSpace("full")], errno.ENOSPC), ([Fault("gone")] * 3, errno.EIO)], ids=["full", "fault"]
)
async def test_a_failed_store_is_reported_to_every_open_handle(
    failures: list[Exception], number: int, world: World, autojump_clock: MockClock
) -> None:
    """Each gets the error once, as in the kernel. A handle opened later gets none."""
    made, first = await world.open()
    second = await world.files.open(made.number, 0, privileged=False)
    world.client.failures.extend(failures)  # type: ignore[arg-type]
    await world.files.write(first, 0, b"content")
    for fh in (first, second):
        with pytest.raises(NamespaceRefusal) as raised:
            await world.files.fsync(fh)
        assert raised.value.number == number
        await world.files.fsync(fh)
    later = await world.files.open(made.number, 0, privileged=False)
    await world.files.fsync(later)
    assert len(world.dirty) == 0


async def test_a_loss_after_the_last_close_is_reported_to_the_next_fsync(
    world: World, autojump_clock: MockClock
) -> None:
    """With exclusive access, close does not flush and so cannot report the error."""
    made, writer = await world.open()
    world.client.failures.extend([Fault("gone")] * 3)
    await world.files.write(writer, 0, b"content")
    await world.files.flush(writer)
    world.files.release(writer)
    await trio.sleep(10)
    assert len(world.dirty) == 0
    fh = await world.files.open(made.number, os.O_RDWR, privileged=False)
    await world.files.write(fh, 0, b"more")
    with pytest.raises(NamespaceRefusal, match="could not be stored"):
        await world.files.fsync(fh)
    await world.files.fsync(fh)
    assert world.stored(made.number) == b"more"


async def test_a_failed_store_of_a_removed_file_is_not_a_loss(
    world: World, autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    """The write was in flight when the file was removed."""
    _, fh = await world.open()
    world.client.open = trio.Event()
    await world.files.write(fh, 0, b"content")
    await trio.sleep(10)
    world.files.release(fh)
    await world.namespace.unlink(ROOT, b"file")
    world.client.failures.extend([Fault("gone")] * 3)
    world.client.open.set()
    await trio.sleep(10)
    assert len(world.dirty) == 0
    assert "attempt 3" in caplog.text
    assert "are lost" not in caplog.text


async def test_an_error_reported_by_close_is_also_reported_by_fsync(world: World, autojump_clock: MockClock) -> None:
    """Every process that inherited the descriptor closes it, and few check the result."""
    _, fh = await world.open()
    world.client.failures.extend([Fault("gone")] * 3)
    await world.files.write(fh, 0, b"content")
    await trio.sleep(10)
    for operation in (world.files.flush, world.files.fsync):
        with pytest.raises(NamespaceRefusal, match="could not be stored"):
            await operation(fh)
        await operation(fh)


async def test_a_full_volume_refuses_the_write_itself(world: World, autojump_clock: MockClock) -> None:
    """The mount first queries the free space. Writes succeed again once there is some."""
    _, fh = await world.open()
    world.client.available = 0
    world.flusher.grant.update(0)
    with pytest.raises(NoSpace):
        await world.files.write(fh, 0, b"content")
    assert world.client.count_requests(VolumeSpace) == 1
    world.client.available = 100 * MIB
    assert await world.files.write(fh, 0, b"content") == 7


async def test_on_a_nearly_full_volume_a_write_is_stored_before_it_returns(
    world: World, autojump_clock: MockClock
) -> None:
    """The writer that exceeds the free space then gets the error."""
    _, fh = await world.open()
    world.client.available = MIB
    world.flusher.grant.update(MIB)
    world.client.failures.append(NoSpace("full"))
    with pytest.raises(NamespaceRefusal) as raised:
        await world.files.write(fh, 0, b"content")
    assert raised.value.number == errno.ENOSPC


async def test_drain_sends_everything(world: World, autojump_clock: MockClock) -> None:
    """This includes pending timestamps, regardless of age."""
    made, fh = await world.open()
    await world.files.write(fh, 0, b"content")
    world.dirty.touch(made.number, atime=5)
    await world.flusher.drain()
    assert len(world.dirty) == 0
    assert world.stored(made.number) == b"content"
    assert world.client.volume.inode(made.number).atime == 5


async def test_a_write_that_only_lacks_a_data_region_is_not_repeated(world: World, autojump_clock: MockClock) -> None:
    """The repetition would be an overwrite, behind which a witness can confirm nothing."""
    world.welcome(exclusive=False)
    _, fh = await world.open()
    world.client.failures.append(DaemonFault("unreachable", errno.EIO, DATA_UNCONFIRMED))
    await world.files.write(fh, 0, b"content")
    with pytest.raises(NamespaceRefusal, match="could not be stored"):
        await world.files.fsync(fh)
