"""Who waits for a lease, what its holder is told, and after how long it is revoked."""

import weakref
from collections.abc import AsyncIterator, Callable
from typing import cast

import pytest
import trio
import trio.testing

from dwd.files import lease_recall
from dwd.files.lease_recall import LeaseRecaller
from dwd.metadata.metadata import Metadata
from dwd.metadata.routing import SessionOperation
from dwd.model.errors import Overloaded, Unreachable
from dwd.model.ids import LeaseId, RequestNumber, SessionId
from dwd.model.limits import LEASE_TERM_S
from dwd.statemachine.namespace import leases
from dwd.statemachine.schema.commands import Operation, ReturnLeases, Unlink
from dwd.statemachine.schema.outcomes import Done, Outcome
from dwd.statemachine.schema.region_commands import CreateRegionGroup
from dwd.wire.messages import LeasesRecalled, Push
from tests.unit.statemachine.namespace.test_leases import A, B, Shared


class Node:
    """Its log, which applies at once, and its mounts; A holds a lease, and B wants to remove the file."""

    def __init__(self) -> None:
        self.volume = Shared()
        self.state = self.volume.state
        self.told: list[tuple[SessionId, Push]] = []
        self.hung_up: set[SessionId] = set()
        self.has_leader = True
        self.before_next: Callable[[], object] = lambda: None  # comes into the log first
        self.outcomes: list[Outcome] = []
        self.recalling = LeaseRecaller(cast("Metadata", self), self)

    def submit(self, operation: Operation, done: Callable[[Outcome], None], session: bytes = b"", **asked: int) -> None:
        """Apply."""
        before, self.before_next = self.before_next, lambda: None
        before()
        done(self.volume.outcome(operation, session, **asked))
        self.recalling.look()

    def ask(self, asked: SessionOperation, done: Callable[[Outcome], None]) -> None:
        """Apply."""
        self.submit(asked.operation, done, asked.session, request=asked.request, answered=asked.answered)

    def pump(self) -> None:
        """Nothing waits."""

    async def refresh(self) -> None:
        """The state is fresh, if somebody leads."""
        await trio.lowlevel.checkpoint()
        if not self.has_leader:
            raise Unreachable("nobody leads")

    def tell(self, session: SessionId, message: Push) -> None:
        """Note it."""
        self.told.append((session, message))

    def has_hung_up(self, session: SessionId) -> bool:
        """As the test says."""
        return session in self.hung_up

    def hold(self, *, writes: bool) -> LeaseId:
        """A takes the file."""
        return self.volume.take(A, self.volume.file, writes=writes)

    def remove(self) -> None:
        """B asks."""
        asked = SessionOperation(Unlink(self.volume.folder, b"f"), B, RequestNumber(1000), RequestNumber(0))
        self.recalling.submit(asked, self.outcomes.append)

    def says(self, *returned: LeaseId) -> None:
        """A returns leases; or none yet."""
        self.volume.by(A, ReturnLeases(returned))
        self.recalling.heard_of(A)

    async def removed_after(self) -> float:
        """Seconds from now."""
        began = trio.current_time()
        with trio.fail_after(100):
            while not self.outcomes:  # noqa: ASYNC110 - the clock jumps
                await trio.sleep(0.01)
        assert [type(outcome) for outcome in self.outcomes] == [Done]
        return trio.current_time() - began


@pytest.fixture
async def node(nursery: trio.Nursery) -> AsyncIterator[Node]:
    """At work."""
    made = Node()
    nursery.start_soon(made.recalling.run)
    await trio.lowlevel.checkpoint()
    yield made  # noqa: PT022 - the nursery is to outlive the test


@pytest.mark.parametrize("comes_between", [False, True])
async def test_a_change_waits_until_the_lease_is_returned(
    autojump_clock: trio.testing.MockClock, node: Node, comes_between: bool
) -> None:
    """Also one that was taken when the change was on its way to the log."""
    if comes_between:
        node.before_next = lambda: node.hold(writes=True)
    else:
        node.hold(writes=True)
    node.remove()
    await trio.sleep(0.01)
    (lease,) = leases.table(node.state).by_id
    assert (node.outcomes, node.told[0]) == ([], (A, LeasesRecalled((lease,))))
    node.says(lease)
    assert await node.removed_after() < 0.05
    assert node.recalling.recalls == 1


@pytest.mark.parametrize(("writes", "hung_up", "least_s"), [(False, False, 2.5), (True, True, 2.5), (True, False, 10)])
async def test_a_silent_holder_is_waited_out(
    autojump_clock: trio.testing.MockClock, node: Node, writes: bool, hung_up: bool, least_s: float
) -> None:
    """For longer than its term, whatever became of it; for much longer where it may have something to send."""
    node.hold(writes=writes)
    node.hung_up = {A} if hung_up else set()
    node.remove()
    assert LEASE_TERM_S < least_s - 0.01 <= await node.removed_after() < least_s + 0.5


async def test_who_comes_back_is_told_what_was_revoked(autojump_clock: trio.testing.MockClock, node: Node) -> None:
    """It may not know that it has that lease, and all that it foresees is refused until it returns it."""
    lease = node.hold(writes=True)
    node.remove()
    await node.removed_after()
    await trio.sleep(1)
    node.told.clear()
    node.recalling.look()
    await trio.sleep(60)
    assert node.told == [(A, LeasesRecalled((lease,)))]


async def test_one_that_is_still_sending_has_a_minute(
    autojump_clock: trio.testing.MockClock, node: Node, nursery: trio.Nursery
) -> None:
    """And no more."""

    async def send() -> None:
        while True:
            await trio.sleep(2)
            node.says()

    node.hold(writes=True)
    node.remove()
    nursery.start_soon(send)
    assert 59.9 <= await node.removed_after() < 61


async def test_time_without_a_leader_does_not_count(autojump_clock: trio.testing.MockClock, node: Node) -> None:
    """The holder could not have answered."""
    node.hold(writes=True)
    node.has_leader = False
    node.remove()
    await trio.sleep(50)
    node.has_leader = True
    assert await node.removed_after() > 9.8


async def test_no_lease_stands_among_regions(autojump_clock: trio.testing.MockClock, node: Node) -> None:
    """What they ship waits for nobody."""
    lease = node.hold(writes=False)
    node.volume.do(CreateRegionGroup(b"g" * 16, "home"))
    node.recalling.look()
    await trio.sleep(0.01)
    assert (A, LeasesRecalled((lease,))) in node.told
    assert not node.volume.take(B, node.volume.folder, writes=False)


async def test_those_who_wait_are_bounded(
    autojump_clock: trio.testing.MockClock, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And the holder is still heard."""
    monkeypatch.setattr(lease_recall, "_WAITING_MAX", 1)
    lease = node.hold(writes=False)
    node.remove()
    with pytest.raises(Overloaded):
        node.remove()
    node.recalling.submit(
        SessionOperation(ReturnLeases((lease,)), A, RequestNumber(999), RequestNumber(0)), lambda _: None
    )
    assert await node.removed_after() < 0.05


def test_a_change_that_has_its_outcome_is_freed_without_the_collector() -> None:
    """A cycle for each request kept all that it held until the collector came, and made that come more often."""

    def done(_: Outcome) -> None:
        """As a connection's: it holds the request."""

    node, kept = Node(), weakref.ref(done)
    node.recalling.submit(
        SessionOperation(Unlink(node.volume.folder, b"f"), B, RequestNumber(1000), RequestNumber(0)), done
    )
    del done
    assert kept() is None
