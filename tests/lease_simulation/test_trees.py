"""Jobs on a whole tree need few requests, commits and recalls. Time is simulated, so the counts are reproducible."""

import os
import stat

import pytest
import trio

from dwd.model.ids import ROOT
from dwd.servers.mount.session import SessionHandler
from dwd.statemachine.schema.commands import MakeNode, ReclaimLease, Rename, SetAttributes
from dwd.statemachine.schema.region_commands import CreateRegionGroup
from dwd.storage.files.batches import BatchWriter
from dwd.wire.messages import Lookup, ReadTree
from tests.harness.sizes import size
from tests.lease_simulation.history import History
from tests.lease_simulation.scenarios import CALL_S, counts, listing, mkdir, simulate
from tests.lease_simulation.simulation import run_seed

__all__ = ["counts"]

pytestmark = pytest.mark.slow

# The shape of botocore's tree: hundreds of services, each with a directory of a few files.
TREE = {b"data": {b"service%d" % i: {b"v1": {b"f%d" % j: None for j in range(4 + i % 2)}} for i in range(485)}}
FILES, DIRECTORIES = 2182, 971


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


@pytest.mark.parametrize("nodes", [pytest.param(1, marks=pytest.mark.long), 3])
def test_copying_walking_and_removing_a_tree_work_in_bulk(counts, nodes):
    async def scenario(first, second):
        counts.clear()
        await rsync(first, ROOT, TREE)
        await trio.sleep(1)
        assert counts["commits"] <= FILES / 20
        assert counts["entries"] <= FILES / 5
        assert not counts[Rename]
        counts.clear()
        assert await walk(second, ROOT) == TREE
        assert counts["commits"] <= 20
        assert counts["requests"] <= DIRECTORIES / 5
        assert await walk(first, ROOT) == TREE
        counts.clear()
        await remove(first, ROOT)
        assert await walk(second, ROOT) == {}
        assert counts["recalls"] <= 50
        assert counts["commits"] <= 100  # the simulation deletes no orphans, which takes as many again

    simulate(nodes, scenario)


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_synced_small_file_takes_one_request_and_one_commit(counts, nodes):
    async def scenario(first, _):
        directory = await mkdir(first, ROOT, b"d")
        for number in range(60):
            if number == 10:
                counts.clear()
            await write_and_rename(first, directory, b"%d" % number, durable=True)
        assert (counts["requests"], counts["commits"]) == (50, 50)

    simulate(nodes, scenario)


def test_removing_a_tree_takes_no_write_lease_on_its_siblings():
    async def scenario(first, second):
        tree = {b"%d" % number: {b"file": None} for number in range(20)}
        await rsync(second, ROOT, {b"removed": tree, b"kept": tree})
        await trio.sleep(10)
        entries = await listing(first, ROOT)
        await remove(first, entries[b"removed"].number)
        assert [name for name, inode in entries.items() if first.coherence.leases.is_written(inode.number)] == [
            b"removed"
        ]

    simulate(1, scenario)


def test_a_walk_waits_only_once_for_unanswered_read_ahead(counts, monkeypatch):
    monkeypatch.setattr(SessionHandler, "_read_tree", lambda *_: trio.Event().wait())

    async def scenario(first, second):
        tree = {b"%d" % number: {b"file": None} for number in range(100)}
        await rsync(second, ROOT, tree)
        await trio.sleep(10)
        assert await walk(first, ROOT) == tree
        assert counts[ReadTree] == 1

    simulate(1, scenario)


def test_a_directory_too_large_to_cache_needs_no_request_for_each_entry(counts, monkeypatch):
    for module in ("first_use", "directories", "name_filter_loader"):
        monkeypatch.setattr(f"dwfs.engine.{module}.LEARNT_MAX", 100)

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

    async def scenario(first, second):
        directory = await mkdir(first, ROOT, b"large")
        await create(first, directory, range(2000))
        await second.namespace.lookup(ROOT, b"large")
        assert await list_with_attributes(second, directory) == 2000
        assert counts[Lookup] <= 300
        await trio.sleep(10)
        counts.clear()
        await create(first, directory, range(2000, 3000))
        assert counts["requests"] <= 200
        assert all([await first.namespace.lookup(directory, b"%d" % number) for number in range(0, 3000, 10)])

    simulate(3, scenario)


def test_guarantees_hold_if_every_listing_and_removal_leases_ahead(counts, monkeypatch):
    monkeypatch.setattr("dwfs.cache.tree_walks.LISTINGS_MIN", 1)
    monkeypatch.setattr("dwfs.cache.tree_walks.REMOVED_DIRECTORIES_MIN", 0)
    for seed in range(size(6, 300)):
        run_seed(seed, History())
    assert counts[ReadTree] > counts["recalling reads"] > 0


@pytest.mark.parametrize("is_applied_first", [False, True])
def test_a_combined_batch_stays_whole_if_the_volume_becomes_a_region(counts, monkeypatch, is_applied_first):
    submit = BatchWriter.submit

    def become_a_region(writer, *arguments):
        monkeypatch.setattr(BatchWriter, "submit", submit)
        writer._metadata.submit(CreateRegionGroup(b"g" * 16, "east"), lambda _: None)
        if is_applied_first:
            writer._metadata.pump()
        submit(writer, *arguments)

    async def scenario(first, second):
        directory = await mkdir(first, ROOT, b"d")
        counts.clear()
        monkeypatch.setattr(BatchWriter, "submit", become_a_region)
        await rsync(first, directory, {b"a": None, b"b": None})
        await trio.sleep(5)
        assert [inode.size for inode in (await listing(second, directory)).values()] == [1, 1]
        assert not counts[Rename]
        assert bool(counts[ReclaimLease]) != is_applied_first

    simulate(1, scenario)
