"""Several mounts that create files in one directory."""

import os
import stat
from collections import Counter

import pytest
import trio

from dwd.model.ids import ROOT
from dwd.statemachine.schema.commands import MakeNode, SetAttributes
from tests.harness.sizes import sampled, size
from tests.lease_simulation.programs import Program
from tests.lease_simulation.scenarios import CALL_S, listing, mkdir, two_mounts
from tests.lease_simulation.simulation import reached_by, run_seed
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.replicas import override, until


async def check_access(engine, directory):
    is_contended = engine.shared.is_contended(directory)
    return await (engine.shared.for_access if is_contended else engine.namespace.attributes)(directory)


async def create(engine, name):
    """Make the kernel's requests for an open with O_CREAT, a write and a close. Return whether the file is new."""
    directory = (await engine.namespace.lookup_to_create(ROOT, b"d")).number
    await check_access(engine, directory)
    if await engine.namespace.lookup_to_create(directory, name):
        return False
    await check_access(engine, directory)
    node = MakeNode(directory, name, 0, stat.S_IFREG | 0o644, 0, 0)
    inode, is_new = await engine.namespace.make_to_open(node, exclusively=False)
    if is_new:
        fh = engine.files.created(inode.number, os.O_WRONLY)
        await engine.files.write(fh, 0, name)
        await engine.files.flush(fh)
        engine.files.release(fh)
    await trio.sleep(4 * CALL_S)
    return is_new


def fill(mounts, numbers):
    async def fill_through(position, engine):
        for number in numbers:
            assert await create(engine, b"%d-%d" % (position, number))
        ended.append(engine)

    ended = []
    for position, mount in enumerate(mounts):
        mount.spawn(fill_through, position, mount.engine)
    until(lambda: len(ended) == len(mounts))


def share(mounts, directory, first_number=0):
    """Create files until the mounts share the directory, and return how many each has created."""
    for count in range(20, 201, 20):
        fill(mounts, range(first_number + count - 20, first_number + count))
        if all(directory in mount.engine.coherence.leases.shared for mount in mounts):
            return count
    pytest.fail("the mounts do not share the directory")


@pytest.mark.parametrize("files", [size(50, 200)])
@pytest.mark.parametrize("nodes", sampled([1, 3], 2))
@simulated
def test_a_file_in_a_contended_directory_takes_one_round_trip_and_the_last_writer_regains_a_write_lease(nodes, files):
    first, second, counts = two_mounts(nodes)
    directory = first.call(mkdir, first.engine, ROOT, b"d")
    earlier = share((first, second), directory)
    counts.clear()
    fill((first, second), range(200, 200 + files))
    assert (counts["ReserveName"], counts["recalls"]) == (2 * files, 0)
    assert counts["requests"] <= 2.1 * files
    fill([first], range(400, 1100))
    assert first.call(first.engine.coherence.leases.is_written, directory)
    entries = first.call(listing, first.engine, directory)
    assert [inode.size for inode in entries.values()] == list(map(len, entries))
    assert len(entries) == 2 * (earlier + files) + 700


@simulated
def test_a_name_in_another_journal_cannot_be_created_again_and_a_chmod_of_the_directory_takes_effect_at_once():
    *mounts, _ = two_mounts(3)
    directory = mounts[0].call(mkdir, mounts[0].engine, ROOT, b"d")
    share(mounts, directory)
    assert [mount.call(create, mount.engine, b"same") for mount in mounts] == [True, False]
    share(mounts, directory, 200)
    mounts[0].call(mounts[0].engine.namespace.set_attributes, SetAttributes(directory, mode=0o500))
    assert [stat.S_IMODE(mount.call(check_access, mount.engine, directory).mode) for mount in mounts] == [0o500] * 2


class CreatingProgram(Program):
    """A program that mostly creates files, in the same directory as all others."""

    async def step(self, *, only_reads):
        mount, name = self._mount, self._name()
        engine = mount.engine
        self.directory = directory = mount.directories[1]
        if self._rng.random() < 0.15:
            await super().step(only_reads=only_reads)
            return
        await trio.sleep(0.03)
        async with mount.locked(directory):
            with mount._recording("open", directory) as call:
                call.seen["mode", directory, 0] = (await check_access(engine, directory)).mode
                found = await engine.namespace.lookup_to_create(directory, name)
                call.seen["entry", directory, name] = found.number if found else 0
            created = await mount.change(MakeNode(directory, name, 0, stat.S_IFREG | 0o644, 0, 0), directory)
        if created is not None:
            self._files.append(created.number)
            await mount.write(created.number, 0, 0.0, sync=False)


@simulated
def simulate_creates(seed, report):
    for module in ("mounts", "programs"):
        override(f"tests.lease_simulation.{module}.NAMES", [b"%d" % number for number in range(150)])
    override("tests.lease_simulation.simulation.Program", CreatingProgram)
    override("dwfs.engine.shared_directories.SIGNS_MIN", 1)
    override("dwfs.engine.shared_directories.QUIET_S", 60)
    for module in ("cache.lease_policy", "engine.leases"):
        override(f"dwfs.{module}.PAUSE_S_MIN", 0.001)
    run_seed(seed, report)


@pytest.mark.slow
def test_guarantees_hold_in_shared_directories(tmp_path):
    wanted = Counter({"ReserveName": size(5, 50), "changes replayed": size(0, 1)})
    assert reached_by(simulate_creates, size(1, 20), wanted, tmp_path) >= wanted
