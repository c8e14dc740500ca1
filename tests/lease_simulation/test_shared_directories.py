"""Several mounts that create files in one directory."""

import os
import stat
from collections import Counter

import pytest
import trio

from dwd.model.ids import ROOT
from dwd.statemachine.schema.commands import MakeNode, ReserveName, SetAttributes
from tests.harness.sizes import size
from tests.lease_simulation.history import History
from tests.lease_simulation.programs import Program
from tests.lease_simulation.scenarios import (
    CALL_S,
    counts,  # noqa: F401 - a fixture
    listing,
    mkdir,
    simulate,
)
from tests.lease_simulation.simulation import run_seed

pytestmark = pytest.mark.slow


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


async def fill(engines, numbers):
    async def fill_through(position, engine):
        for number in numbers:
            assert await create(engine, b"%d-%d" % (position, number))

    async with trio.open_nursery() as nursery:
        for position, engine in enumerate(engines):
            nursery.start_soon(fill_through, position, engine)


async def share(engines):
    directory = await mkdir(engines[0], ROOT, b"d")
    await fill(engines, range(200))
    assert all(directory in engine.coherence.leases.shared for engine in engines)
    return directory


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_file_in_a_contended_directory_takes_one_round_trip(counts, nodes):  # noqa: F811
    async def scenario(*engines):
        directory = await share(engines)
        counts.clear()
        await fill(engines, range(200, 400))
        assert (counts[ReserveName], counts["recalls"]) == (400, 0)
        assert counts["requests"] <= 420
        entries = await listing(engines[0], directory)
        assert [inode.size for inode in entries.values()] == list(map(len, entries))
        assert len(entries) == 800

    simulate(nodes, scenario)


def test_a_name_that_is_only_in_another_journal_cannot_be_created_again():
    async def scenario(first, second):
        await share((first, second))
        assert [await create(engine, b"same") for engine in (first, second)] == [True, False]

    simulate(3, scenario)


def test_a_chmod_of_a_shared_directory_takes_effect_at_once():
    async def scenario(*engines):
        directory = await share(engines)
        await engines[0].namespace.set_attributes(SetAttributes(directory, mode=0o500))
        assert [stat.S_IMODE((await check_access(engine, directory)).mode) for engine in engines] == [0o500] * 2

    simulate(3, scenario)


def test_the_last_writer_regains_a_write_lease():
    async def scenario(first, second):
        directory = await share((first, second))
        await fill([first], range(200, 900))
        assert first.coherence.leases.is_written(directory)

    simulate(1, scenario)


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


def test_guarantees_hold_in_shared_directories(monkeypatch):
    for module in ("mounts", "programs"):
        monkeypatch.setattr(f"tests.lease_simulation.{module}.NAMES", [b"%d" % number for number in range(150)])
    monkeypatch.setattr("tests.lease_simulation.simulation.Program", CreatingProgram)
    monkeypatch.setattr("dwfs.engine.shared_directories.SIGNS_MIN", 1)
    monkeypatch.setattr("dwfs.engine.shared_directories.QUIET_S", 60)
    for module in ("cache.lease_policy", "engine.leases"):
        monkeypatch.setattr(f"dwfs.{module}.PAUSE_S_MIN", 0.001)
    reached = Counter()
    for seed in range(size(10, 300)):
        print(f"seed {seed}")  # noqa: T201  # shown after a failure
        run_seed(seed, history := History())
        reached += history.reached
    assert reached["ReserveName"] >= 50
    assert reached["changes replayed"]
