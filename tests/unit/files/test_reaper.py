"""When an inode without a name may go, on a cluster of nodes that are sets of numbers here."""

from typing import cast

import trio
import trio.testing

from dwd.files.reaper import Reaper
from dwd.metadata.metadata import Metadata
from dwd.model.ids import InodeNumber, NodeId
from dwd.runtime.io_priority import SyncPressure
from dwd.statemachine.schema.commands import Reap
from dwd.statemachine.schema.outcomes import Done
from tests.unit.fixtures.fakes import keep_syncing

ONE, TWO = NodeId(1), NodeId(2)
ORPHAN = InodeNumber(7)


class Orphans:
    """A namespace of orphans."""

    def __init__(self) -> None:
        self.left = {ORPHAN, InodeNumber(8)}
        self.state = self
        self.haste = SyncPressure()
        self.parts = 0  # that are still to go before any is finished

    def is_orphan(self, number: InodeNumber) -> bool:
        """Whether it is there and has no name."""
        return number in self.left

    async def perform(self, operation: Reap) -> Done:
        """Reap."""
        if self.parts:
            self.parts -= 1
            return Done(value=len(operation.numbers))
        self.left -= set(operation.numbers)
        return Done()


async def _after(reaper: Reaper, seconds: float = 2.0) -> None:
    with trio.move_on_after(seconds):
        await reaper.run()


async def test_an_orphan_waits_for_every_node_that_has_sessions(autojump_clock: trio.testing.MockClock) -> None:
    """A node that has not let go may hold it for a mount."""
    orphans = Orphans()
    reaper = Reaper(cast("Metadata", orphans), lambda: {ONE, TWO})
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_after, reaper, 10)
        await trio.sleep(1)
        reaper.let_go(ONE, [ORPHAN])
        reaper.let_go(ONE, [ORPHAN])
        await trio.sleep(2)
        assert ORPHAN in orphans.left
        reaper.let_go(TWO, [ORPHAN])
        await trio.sleep(1)
        assert orphans.left == {InodeNumber(8)}
    assert reaper.reaped == 1


async def test_a_node_whose_sessions_are_closed_holds_nothing(autojump_clock: trio.testing.MockClock) -> None:
    """What waited for it alone goes."""
    orphans, holding = Orphans(), {ONE, TWO}
    reaper = Reaper(cast("Metadata", orphans), lambda: holding)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_after, reaper, 10)
        await trio.sleep(1)
        reaper.let_go(ONE, [ORPHAN])
        await trio.sleep(2)
        assert ORPHAN in orphans.left
        holding.discard(TWO)
        await trio.sleep(2)
        assert ORPHAN not in orphans.left


async def test_a_leader_begins_with_knowing_nothing(autojump_clock: trio.testing.MockClock) -> None:
    """What was said in an earlier term is to be said again: sessions may have come since."""
    orphans = Orphans()
    reaper = Reaper(cast("Metadata", orphans), lambda: {ONE, TWO})
    reaper.let_go(ONE, [ORPHAN])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_after, reaper, 10)
        await trio.sleep(1)
        reaper.let_go(TWO, [ORPHAN])
        await trio.sleep(2)
        assert ORPHAN in orphans.left


async def test_a_file_of_many_parts_gives_way_to_syncs_for_a_while(autojump_clock: trio.testing.MockClock) -> None:
    """It goes slowly at first, then at once although the syncs go on; and so does the next."""
    orphans = Orphans()
    reaper = Reaper(cast("Metadata", orphans), lambda: {ONE})
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reaper.run)
        nursery.start_soon(keep_syncing, orphans.haste)
        await trio.sleep(1)
        for number in sorted(orphans.left):
            orphans.parts = 1000
            reaper.let_go(ONE, [number])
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
        nursery.start_soon(_after, reaper, 10)
        await trio.sleep(1)
        reaper.let_go(TWO, [ORPHAN])
        reaper.withdraw(TWO)
        holding.remove(ONE)
        await trio.sleep(3)
        assert ORPHAN in orphans.left
        reaper.let_go(TWO, [ORPHAN])
    assert ORPHAN not in orphans.left
