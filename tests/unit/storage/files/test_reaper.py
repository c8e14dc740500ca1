"""When an orphan may be reaped, in a cluster that is modeled as sets of node ids."""

from typing import cast

import trio
import trio.testing

from dwd.model.ids import InodeNumber, NodeId
from dwd.statemachine.schema.commands import Reap
from dwd.statemachine.schema.outcomes import Done
from dwd.storage.files.reaper import Reaper
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.io_priority import SyncPressure
from tests.unit.fixtures.fakes import keep_syncing

ONE, TWO = NodeId(1), NodeId(2)
ORPHAN = InodeNumber(7)


class Orphans:
    """A stub namespace that contains only orphans."""

    def __init__(self) -> None:
        self.left = {ORPHAN, InodeNumber(8)}
        self.state = self
        self.haste = SyncPressure()
        self.parts = 0  # Reap commands still needed before an orphan is finished

    def awaits_reaping(self, number: InodeNumber) -> bool:
        """Return whether the inode exists and has no links."""
        return number in self.left

    async def perform(self, operation: Reap) -> Done:
        """Apply a Reap command."""
        if self.parts:
            self.parts -= 1
            return Done(value=len(operation.numbers))
        self.left -= set(operation.numbers)
        return Done()


async def _run_for(reaper: Reaper, seconds: float = 2.0) -> None:
    with trio.move_on_after(seconds):
        await reaper.run(lambda _: False)


async def test_an_orphan_waits_for_every_node_that_has_sessions(autojump_clock: trio.testing.MockClock) -> None:
    """A node that has not released it may be holding it for a mount."""
    orphans = Orphans()
    reaper = Reaper(cast("Metadata", orphans), lambda: {ONE, TWO})
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_run_for, reaper, 10)
        await trio.sleep(1)
        reaper.release_orphans(ONE, [ORPHAN])
        reaper.release_orphans(ONE, [ORPHAN])
        await trio.sleep(2)
        assert ORPHAN in orphans.left
        reaper.release_orphans(TWO, [ORPHAN])
        await trio.sleep(1)
        assert orphans.left == {InodeNumber(8)}
    assert reaper.reaped == 1


async def test_a_node_whose_sessions_are_closed_holds_nothing(autojump_clock: trio.testing.MockClock) -> None:
    """Orphans that waited only for that node are reaped."""
    orphans, holding = Orphans(), {ONE, TWO}
    reaper = Reaper(cast("Metadata", orphans), lambda: holding)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_run_for, reaper, 10)
        await trio.sleep(1)
        reaper.release_orphans(ONE, [ORPHAN])
        await trio.sleep(2)
        assert ORPHAN in orphans.left
        holding.discard(TWO)
        await trio.sleep(2)
        assert ORPHAN not in orphans.left


async def test_a_new_leader_ignores_releases_from_earlier_terms(autojump_clock: trio.testing.MockClock) -> None:
    """Nodes must release the orphans again, because sessions may have been opened since."""
    orphans = Orphans()
    reaper = Reaper(cast("Metadata", orphans), lambda: {ONE, TWO})
    reaper.release_orphans(ONE, [ORPHAN])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_run_for, reaper, 10)
        await trio.sleep(1)
        reaper.release_orphans(TWO, [ORPHAN])
        await trio.sleep(2)
        assert ORPHAN in orphans.left


async def test_reaping_a_large_file_yields_to_syncs_for_a_limited_time(autojump_clock: trio.testing.MockClock) -> None:
    """It is throttled at first, then runs at full speed although the syncs continue. The next file does the same."""
    orphans = Orphans()
    reaper = Reaper(cast("Metadata", orphans), lambda: {ONE})
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reaper.run, lambda _: False)
        nursery.start_soon(keep_syncing, orphans.haste)
        await trio.sleep(1)
        for number in sorted(orphans.left):
            orphans.parts = 1000
            reaper.release_orphans(ONE, [number])
            await trio.sleep(10)
            assert 900 < orphans.parts < 990
            await trio.sleep(11)
            assert number not in orphans.left
        nursery.cancel_scope.cancel()


async def test_a_release_does_not_cover_a_session_that_arrives_later(autojump_clock: trio.testing.MockClock) -> None:
    """The session that holds the orphan moves from node 1 to node 2, which has already released it."""
    orphans, holding = Orphans(), {ONE, TWO}
    reaper = Reaper(cast("Metadata", orphans), lambda: holding)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_run_for, reaper, 10)
        await trio.sleep(1)
        reaper.release_orphans(TWO, [ORPHAN])
        reaper.withdraw(TWO)
        holding.remove(ONE)
        await trio.sleep(3)
        assert ORPHAN in orphans.left
        reaper.release_orphans(TWO, [ORPHAN])
    assert ORPHAN not in orphans.left
