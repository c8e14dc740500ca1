"""Jobs on a whole tree need few requests, commits and recalls. Time is simulated, so the counts are reproducible."""

import os
import stat

import pytest
import trio

from dwd.model.ids import ROOT
from dwd.servers.mount.session import SessionHandler
from dwd.statemachine.schema.commands import MakeNode, Rename, SetAttributes
from dwd.statemachine.schema.region_commands import CreateRegionGroup
from dwd.storage.files.batches import BatchWriter
from tests.harness.sizes import sampled, size
from tests.lease_simulation.scenarios import CALL_S, count, listing, mkdir, two_mounts
from tests.lease_simulation.simulation import reached_by, run_seed
from tests.system_simulation.history import HISTORY
from tests.system_simulation.machine.scheduler import sleep
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.replicas import override


async def write_and_rename(engine, parent, name, *, durable=False):
    number = (await engine.namespace.make(MakeNode(parent, b".new", 0, stat.S_IFREG | 0o600, 0, 0))).number
    fh = engine.files.created(number, os.O_WRONLY)
    await engine.files.write(fh, 0, b"x")
    if durable:
        await engine.files.fsync(fh)
    await engine.files.flush(fh)
    engine.files.release(fh)
    await engine.namespace.set_attributes(SetAttributes(number, mtime=1))
    await engine.namespace.set_attributes(SetAttributes(number, mode=0o644))
    await engine.namespace.rename(Rename(parent, b".new", parent, name))
    await trio.sleep(6 * CALL_S)


async def rsync(engine, parent, tree):
    for name, below in tree.items():
        if below is None:
            await write_and_rename(engine, parent, name)
        else:
            await rsync(engine, await mkdir(engine, parent, name), below)


async def walk(engine, number):
    entries = (await listing(engine, number)).items()
    return {name: await walk(engine, inode.number) if inode.is_directory else None for name, inode in entries}


async def remove(engine, number):
    for name, inode in (await listing(engine, number)).items():
        if inode.is_directory:
            await remove(engine, inode.number)
        await (engine.namespace.remove_directory if inode.is_directory else engine.namespace.unlink)(number, name)
        await trio.sleep(CALL_S)


@pytest.mark.parametrize("services", [size(160, 485)])
@pytest.mark.parametrize("nodes", sampled([3, 1], 2))
@simulated
def test_copying_walking_and_removing_a_tree_work_in_bulk(nodes, services):
    """The tree has the shape of botocore's: hundreds of services, each with a directory of a few files."""
    tree = {b"data": {b"%d" % i: {b"v1": {b"f%d" % j: None for j in range(4 + i % 2)}} for i in range(services)}}
    files, directories = 4.5 * services, 2 * services + 1
    first, second, counts = two_mounts(nodes)
    counts.clear()
    first.call(rsync, first.engine, ROOT, tree)
    sleep(1)
    assert counts["commits"] <= files / 20
    assert counts["entries"] <= files / 5
    assert not counts["Rename"]
    counts.clear()
    assert second.call(walk, second.engine, ROOT) == tree
    assert counts["commits"] <= 20
    assert counts["requests"] <= directories / 5
    assert first.call(walk, first.engine, ROOT) == tree
    counts.clear()
    first.call(remove, first.engine, ROOT)
    assert second.call(walk, second.engine, ROOT) == {}
    assert counts["recalls"] <= 50
    assert counts["commits"] <= 100  # the deletion of the orphans takes as many again


@pytest.mark.parametrize("nodes", sampled([1, 3], 2))
@simulated
def test_a_synced_small_file_takes_one_request_and_one_commit(nodes):
    mount, _, counts = two_mounts(nodes)
    directory = mount.call(mkdir, mount.engine, ROOT, b"d")
    for number in range(60):
        if number == 10:
            counts.clear()
        mount.call(lambda name=b"%d" % number: write_and_rename(mount.engine, directory, name, durable=True))
    assert (counts["requests"], counts["commits"]) == (50, 50)


@simulated
def test_removing_a_tree_takes_no_write_lease_on_its_siblings():
    first, second, _ = two_mounts(1)
    tree, leases = {b"%d" % number: {b"file": None} for number in range(20)}, first.engine.coherence.leases
    second.call(rsync, second.engine, ROOT, {b"removed": tree, b"kept": tree})
    sleep(10)
    entries = first.call(listing, first.engine, ROOT)
    first.call(remove, first.engine, entries[b"removed"].number)
    assert [name for name, inode in entries.items() if first.call(leases.is_written, inode.number)] == [b"removed"]


@simulated
def test_a_walk_waits_only_once_for_unanswered_read_ahead():
    SessionHandler._read_tree = lambda *_: trio.Event().wait()
    first, second, counts = two_mounts(1)
    tree = {b"%d" % number: {b"file": None} for number in range(100)}
    second.call(rsync, second.engine, ROOT, tree)
    sleep(10)
    assert first.call(walk, first.engine, ROOT) == tree
    assert counts["ReadTree"] == 1


async def create(engine, directory, numbers):
    for name in (b"%d" % number for number in numbers):
        assert await engine.namespace.lookup(directory, name) is None
        await engine.namespace.make(MakeNode(directory, name, 0, stat.S_IFREG | 0o644, 0, 0))
        await trio.sleep(CALL_S)


async def list_with_attributes(engine, directory):
    fh, entries, examined = engine.directories.open(directory), [(b"", 2)], 1

    def take(name, _inode, cookie):
        return len(entries) < examined + 50 and not entries.append((name, cookie))

    await engine.directories.feed(fh, 0, lambda name, *_: name in {b".", b".."})
    while True:
        await engine.directories.feed(fh, entries[-1][1], take)
        if len(entries) == examined:
            return examined - 1
        for name, _ in entries[examined:]:
            assert await engine.namespace.lookup(directory, name) is not None
        examined = len(entries)


@pytest.mark.parametrize("nodes", sampled([1, 3], 2))
@simulated
def test_a_directory_too_large_to_cache_needs_no_request_for_each_entry(nodes):
    for module in ("first_use", "directories", "name_filter_loader"):
        override(f"dwfs.engine.{module}.LEARNT_MAX", 100)
    first, second, counts = two_mounts(nodes)
    directory = first.call(mkdir, first.engine, ROOT, b"large")
    first.call(create, first.engine, directory, range(2000))
    second.call(second.engine.namespace.lookup, ROOT, b"large")
    assert second.call(list_with_attributes, second.engine, directory) == 2000
    assert counts["Lookup"] <= 300
    sleep(10)
    counts.clear()
    first.call(create, first.engine, directory, range(2000, 3000))
    assert counts["requests"] <= 200
    assert all(first.call(first.engine.namespace.lookup, directory, b"%d" % number) for number in range(0, 3000, 10))


@simulated
def simulate_leasing_ahead(seed, report):
    override("dwfs.cache.tree_walks.LISTINGS_MIN", 1)
    override("dwfs.cache.tree_walks.REMOVED_DIRECTORIES_MIN", 0)
    count(HISTORY.reached)
    run_seed(seed, report)


@pytest.mark.slow
def test_guarantees_hold_if_every_listing_and_removal_leases_ahead(tmp_path):
    reached = reached_by(simulate_leasing_ahead, size(1, 20), {"recalling reads": 1}, tmp_path)
    assert reached["ReadTree"] > reached["recalling reads"] > 0


@pytest.mark.parametrize("is_applied_first", [False, True])
@simulated
def test_a_combined_batch_stays_whole_if_the_volume_becomes_a_region(is_applied_first):
    def become_a_region(writer, *arguments, submit=BatchWriter.submit):
        BatchWriter.submit = submit
        writer._metadata.submit(CreateRegionGroup(b"g" * 16, "east"), lambda _: None)
        if is_applied_first:
            writer._metadata.pump()
        submit(writer, *arguments)

    first, second, counts = two_mounts(1)
    directory = first.call(mkdir, first.engine, ROOT, b"d")
    counts.clear()
    BatchWriter.submit = become_a_region
    first.call(rsync, first.engine, directory, {b"a": None, b"b": None})
    sleep(5)
    assert [inode.size for inode in second.call(listing, second.engine, directory).values()] == [1, 1]
    assert not counts["Rename"]
    assert bool(counts["ReclaimLease"]) != is_applied_first
