"""A mount that may be fenced answers no change itself, for the log would refuse it; and it leaves no fence standing."""

import stat
from collections.abc import Callable

import pytest
import trio
from trio.testing import MockClock

from dwd.model.errors import Unreachable
from dwd.model.ids import ROOT, InodeNumber, LeaseId
from dwd.model.limits import LEASE_TERM_S
from dwd.statemachine.schema.commands import MakeNode, ReturnLeases, SetAttributes, TakeLease
from dwd.statemachine.schema.outcomes import Done
from dwd.wire.messages import Barrier, LeasesRecalled
from dwfs.cache.lease_policy import BUSY_S
from dwfs.cache.leases import Lease
from dwfs.client.calls import Call
from dwfs.client.client import NamespaceOperation
from tests.unit.dwfs.engine.conftest import World

_LOST = LeaseId(7)


def _hold(world: World, lease: LeaseId, number: InodeNumber) -> None:
    now = trio.current_time()
    world.coherence.leases.add(Lease(lease, True, (number,), 0, now, InodeNumber(0), InodeNumber(0)), now)


async def _is_foreseen(world: World, number: InodeNumber) -> bool:
    await world.namespace.attributes(number)
    await world.namespace.set_attributes(SetAttributes(number, mode=0o600))
    return any(stamp for _, stamp, _ in world.client.told)


@pytest.mark.parametrize("was_held", [True, False], ids=["its term is over", "its grant never came"])
async def test_nothing_is_foreseen_until_a_lost_lease_is_back(
    world: World, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, *, was_held: bool
) -> None:
    """That may take long: the bytes that go before it may wait for the lease of another."""
    mutate, is_back = world.client.mutate, trio.Event()

    async def slow(operation: NamespaceOperation) -> Done:
        if isinstance(operation, ReturnLeases):
            await is_back.wait()
        return await mutate(operation)

    monkeypatch.setattr(world.client, "mutate", slow)
    file = (await world.make()).number
    world.client.catch_up()
    world.welcome(exclusive=False)
    if was_held:
        _hold(world, _LOST, ROOT)
        await trio.sleep(LEASE_TERM_S)
    world.listener.pushed(LeasesRecalled((_LOST,)))
    _hold(world, LeaseId(8), file)
    assert not await _is_foreseen(world, file)
    is_back.set()
    await trio.sleep(0.01)
    assert await _is_foreseen(world, file)


async def test_a_recall_is_not_forgotten_for_a_grant_that_never_comes(
    world: World, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may be the last: a lease that is revoked meanwhile is not asked back at each look."""
    asked: list[NamespaceOperation] = []

    def tell(operation: NamespaceOperation, _: int, heard: Callable[[Call], None], **_options) -> None:
        asked.append(operation)
        world.listener.pushed(LeasesRecalled((_LOST,)))
        heard(Call(0, Barrier(), [], 0.0, 0.0, 0, failure=Unreachable("it was given up")))

    async def mutate(operation: NamespaceOperation) -> Done:
        await trio.lowlevel.checkpoint()
        asked.append(operation)
        return Done()

    world.welcome(exclusive=False, grants=True)
    monkeypatch.setattr(world.client, "tell", tell)
    monkeypatch.setattr(world.client, "mutate", mutate)
    for _ in range(2):
        world.coherence.leases.changed(MakeNode(ROOT, b"a", InodeNumber(0), stat.S_IFREG, 0, 0))
        await trio.sleep(2 * BUSY_S)
    assert isinstance(asked[0], TakeLease)
    assert ReturnLeases((_LOST,)) in asked


async def test_a_return_is_not_given_up_while_the_daemon_is_away(world: World, autojump_clock: MockClock) -> None:
    """Nobody may ask for it again."""
    world.welcome(exclusive=False)
    world.client.unreachable = Unreachable("it is away")
    world.listener.pushed(LeasesRecalled((_LOST,)))
    await trio.sleep(10)
    owed = [world.coherence.leases.may_be_fenced]
    world.client.unreachable = None
    await trio.sleep(1)
    assert [*owed, world.coherence.leases.may_be_fenced] == [True, False]
