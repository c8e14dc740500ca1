"""The timeouts that the kernel receives, and their invalidation."""

import pytest
import trio

from dwd.model.ids import ROOT, InodeNumber, LeaseId, LogIndex
from dwd.model.inode import Inode
from dwfs.cache.coherence import Coherence
from dwfs.cache.inodes import InodeCache
from dwfs.cache.kernel_entries import CROWDED_S, ENTRIES_MAX
from dwfs.cache.leases import KERNEL_S, Lease, Leases
from dwfs.cache.names import NameCache
from dwfs.cache.references import References
from dwfs.engine.kernel_cache import CONTENDED_NAME_S, EXCLUSIVE_S, EXPIRING_S, KernelCache
from tests.unit.dwfs.engine.kernel import FakeInvalidator

FILE = Inode(LogIndex(5), InodeNumber(7), 0o100644, 1, 0, 0, 0, 0, 0)
THREAD = 42


class Mount:
    def __init__(self, nursery, *, exclusive=False, expires_names=True):
        self.coherence = Coherence(Leases(trio.current_time))
        self.coherence.welcome(exclusive=exclusive)
        self.inodes, self.names = InodeCache(), NameCache()
        self.invalidator = FakeInvalidator(expires_names=expires_names)
        self.kernel = KernelCache(self.coherence, self.inodes, self.names, References())
        self.kernel.attach(self.invalidator, nursery)

    def lease(self):
        none = InodeNumber(0)
        self.coherence.leases.add(Lease(LeaseId(1), False, (ROOT, FILE.number), 0, 0, none, none), trio.current_time())
        self.inodes.put(FILE)
        self.names.put(ROOT, b"a", FILE.number, 0)

    def entry(self, name=b"a", inode=FILE):
        return self.kernel.entry(ROOT, name, inode, THREAD)


async def test_only_the_current_version_of_a_leased_inode_is_cached(nursery, autojump_clock):
    mount = Mount(nursery)
    assert mount.entry() == (0, 0)
    mount.lease()
    assert mount.entry() == (KERNEL_S, KERNEL_S)
    assert mount.entry(b"unconfirmed") == (0, KERNEL_S)
    assert mount.entry(inode=Inode(LogIndex(4), FILE.number, 0o100644, 1, 0, 0, 0, 0, 0)) == (0, 0)
    assert mount.kernel.absent(ROOT, b"b", THREAD) == 0
    await trio.sleep(1.75)
    assert mount.entry() == (0.25, 0.25), "no longer than the lease is valid"


async def test_a_recall_of_exclusive_access_waits_for_delivery_and_not_for_the_timeout(nursery, autojump_clock):
    mount = Mount(nursery, exclusive=True)
    assert mount.entry() == (EXCLUSIVE_S, EXCLUSIVE_S)
    assert mount.kernel.absent(ROOT, b"b", THREAD) == EXCLUSIVE_S
    await mount.kernel.invalidate()
    assert trio.current_time() == 0
    assert mount.invalidator.calls == [{THREAD}, ([], [(ROOT, b"a"), (ROOT, b"b")]), ([FILE.number], [])]


async def test_a_locked_directory_delays_an_invalidation_only_until_the_timeout(nursery, autojump_clock):
    mount = Mount(nursery)
    mount.lease()
    mount.entry()
    mount.invalidator.unlocked = trio.Event()
    await mount.kernel.invalidate([ROOT])
    assert trio.current_time() == 0, "a name depends on the lease of its inode"
    await mount.kernel.invalidate([FILE.number])
    assert KERNEL_S <= trio.current_time() < KERNEL_S + 0.1
    assert mount.invalidator.calls[-1] == ([FILE.number], [])


@pytest.mark.parametrize(("stalls", "seconds"), [(False, 1), (True, 50)])
async def test_names_expire_quickly_after_a_conflict(nursery, autojump_clock, stalls, seconds):
    mount = Mount(nursery)
    mount.lease()
    mount.invalidator.unlocked = trio.Event()
    if stalls:
        mount.entry()
        await mount.kernel.invalidate([FILE.number])
    else:
        mount.kernel.conflicted()
    await trio.sleep(seconds)
    mount.coherence.leases.renewed(began := trio.current_time())
    assert mount.entry() == (CONTENDED_NAME_S, KERNEL_S)
    await mount.kernel.invalidate([FILE.number])
    assert trio.current_time() - began < 0.05
    await trio.sleep(15)
    mount.coherence.leases.renewed(trio.current_time())
    assert mount.entry() == (KERNEL_S, KERNEL_S)


@pytest.mark.parametrize("is_concurrent", [False, True])
async def test_a_renamed_entry_is_invalidated_under_its_new_name(nursery, autojump_clock, is_concurrent):
    mount = Mount(nursery)
    mount.lease()
    mount.entry()
    mount.invalidator.unlocked = trio.Event()
    async with trio.open_nursery() as invalidating:
        invalidating.start_soon(mount.kernel.invalidate, [FILE.number])
        if is_concurrent:
            await trio.sleep(0.01)
        mount.kernel.renamed((ROOT, b"a"), (ROOT, b"b"), THREAD)
        mount.invalidator.unlocked.set()
    assert (ROOT, b"b") in mount.invalidator.calls[-2][1]


async def test_a_kernel_that_cannot_expire_names_keeps_them_briefly_or_not_at_all(nursery, autojump_clock):
    shared, alone = (Mount(nursery, exclusive=exclusive, expires_names=False) for exclusive in (False, True))
    shared.lease()
    assert (shared.entry(), alone.entry()) == ((0, KERNEL_S), (EXPIRING_S, EXPIRING_S))
    await alone.kernel.invalidate()
    assert trio.current_time() >= EXPIRING_S


async def test_a_walk_of_large_directories_keeps_the_full_timeout(nursery, autojump_clock):
    mount = Mount(nursery, exclusive=True)
    for batch in range(4):
        mount.kernel.listing(ROOT, THREAD).inodes.update(range(batch * 100_000, (batch + 1) * 100_000))
        await trio.sleep(1)
        assert mount.entry() == (EXCLUSIVE_S, EXCLUSIVE_S)


async def test_timeouts_are_short_while_the_record_is_full(nursery, autojump_clock):
    mount = Mount(nursery, exclusive=True)
    mount.kernel.listing(ROOT, THREAD).inodes.update(range(ENTRIES_MAX + 1))
    await trio.sleep(1)
    assert mount.entry() == (CROWDED_S, CROWDED_S)
    await trio.sleep(2 * EXCLUSIVE_S)
    assert mount.entry() == (EXCLUSIVE_S, EXCLUSIVE_S)
