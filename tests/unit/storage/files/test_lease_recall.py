"""Lease recall: which changes wait, what the holder is sent, and when the lease is revoked."""

import weakref
from collections.abc import AsyncIterator, Callable
from typing import cast

import pytest
import trio
import trio.testing

from dwd.model.errors import Overloaded, Unreachable
from dwd.model.ids import LeaseId, RequestNumber, SessionId
from dwd.model.limits import LEASE_TERM_S
from dwd.statemachine.namespace import leases
from dwd.statemachine.schema.commands import Operation, ReturnLeases, Unlink
from dwd.statemachine.schema.outcomes import Done, Outcome
from dwd.statemachine.schema.region_commands import CreateRegionGroup
from dwd.storage.files import lease_recall
from dwd.storage.files.lease_recall import LeaseRecaller
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.routing import SessionOperation
from dwd.wire.messages import LeasesRecalled, Push
from tests.unit.statemachine.namespace.lease_volume import A, B, LeaseVolume


class Node:
    """A stub log that applies at once, and stub mounts. A holds a lease, and B wants to remove the file."""

    def __init__(self) -> None:
        self.volume = LeaseVolume()
        self.state = self.volume.state
        self.pushed: list[tuple[SessionId, Push]] = []
        self.hung_up: set[SessionId] = set()
        self.has_leader = True
        self.before_next: Callable[[], object] = lambda: None  # runs before the next command is logged
        self.outcomes: list[Outcome] = []
        self.recalling = LeaseRecaller(cast("Metadata", self), self)

    def submit(
        self, operation: Operation, done: Callable[[Outcome], None], session: bytes = b"", **fields: int
    ) -> None:
        """Apply an operation at once."""
        before, self.before_next = self.before_next, lambda: None
        before()
        done(self.volume.outcome(operation, session, **fields))
        self.recalling.wake()

    def request(self, request: SessionOperation, done: Callable[[Outcome], None]) -> None:
        """Apply a session's operation at once."""
        self.submit(request.operation, done, request.session, request=request.request, answered=request.answered)

    def pump(self) -> None:
        """Do nothing, because nothing is queued."""

    async def refresh(self) -> None:
        """Succeed if there is a leader."""
        await trio.lowlevel.checkpoint()
        if not self.has_leader:
            raise Unreachable("nobody leads")

    def push(self, session: SessionId, message: Push) -> None:
        """Record the message."""
        self.pushed.append((session, message))

    def has_hung_up(self, session: SessionId) -> bool:
        """Return whether the test has marked the session as disconnected."""
        return session in self.hung_up

    def hold(self, *, writes: bool) -> LeaseId:
        """Give session A a lease on the file."""
        return self.volume.take(A, self.volume.file, writes=writes)

    def remove(self) -> None:
        """Submit session B's unlink of the file."""
        request = SessionOperation(Unlink(self.volume.directory, b"f"), B, RequestNumber(1000), RequestNumber(0))
        self.recalling.submit(request, self.outcomes.append)

    def return_leases(self, *returned: LeaseId) -> None:
        """Return leases as session A. Without any, it only shows that A is alive."""
        self.volume.by(A, ReturnLeases(returned))
        self.recalling.record_activity(A)

    async def removed_after(self) -> float:
        """Wait for the unlink and return the elapsed seconds."""
        started = trio.current_time()
        with trio.fail_after(100):
            while not self.outcomes:  # noqa: ASYNC110 - the clock jumps
                await trio.sleep(0.01)
        assert [type(outcome) for outcome in self.outcomes] == [Done]
        return trio.current_time() - started


@pytest.fixture
async def node(nursery: trio.Nursery) -> AsyncIterator[Node]:
    """Return a node whose lease recaller is running."""
    made = Node()
    nursery.start_soon(made.recalling.run)
    await trio.lowlevel.checkpoint()
    yield made  # noqa: PT022 - the nursery is to outlive the test


@pytest.mark.parametrize("races_with_grant", [False, True])
async def test_a_change_waits_until_the_lease_is_returned(
    autojump_clock: trio.testing.MockClock, node: Node, races_with_grant: bool
) -> None:
    """This includes a lease that was granted while the change was on its way to the log."""
    if races_with_grant:
        node.before_next = lambda: node.hold(writes=True)
    else:
        node.hold(writes=True)
    node.remove()
    await trio.sleep(0.01)
    (lease,) = leases.table(node.state).by_id
    assert (node.outcomes, node.pushed[0]) == ([], (A, LeasesRecalled((lease,))))
    node.return_leases(lease)
    assert await node.removed_after() < 0.05
    assert node.recalling.recalls == 1


@pytest.mark.parametrize(
    ("writes", "hung_up", "expected_s"), [(False, False, 2.5), (True, True, 2.5), (True, False, 10)]
)
async def test_a_silent_holders_lease_is_revoked_after_a_timeout(
    autojump_clock: trio.testing.MockClock, node: Node, writes: bool, hung_up: bool, expected_s: float
) -> None:
    """The timeout always exceeds the lease term, and is much longer if the holder may have writes to send."""
    node.hold(writes=writes)
    node.hung_up = {A} if hung_up else set()
    node.remove()
    assert LEASE_TERM_S < expected_s - 0.01 <= await node.removed_after() < expected_s + 0.5


async def test_a_returning_holder_is_notified_of_its_revoked_lease(
    autojump_clock: trio.testing.MockClock, node: Node
) -> None:
    """It may not know that it has the lease, and its speculative changes are refused until it returns it."""
    lease = node.hold(writes=True)
    node.remove()
    await node.removed_after()
    await trio.sleep(1)
    node.pushed.clear()
    node.recalling.wake()
    await trio.sleep(60)
    assert node.pushed == [(A, LeasesRecalled((lease,)))]


async def test_a_holder_that_is_still_flushing_gets_at_most_a_minute(
    autojump_clock: trio.testing.MockClock, node: Node, nursery: trio.Nursery
) -> None:

    async def send() -> None:
        while True:
            await trio.sleep(2)
            node.return_leases()

    node.hold(writes=True)
    node.remove()
    nursery.start_soon(send)
    assert 59.9 <= await node.removed_after() < 61


async def test_time_without_a_leader_does_not_count(autojump_clock: trio.testing.MockClock, node: Node) -> None:
    """The holder could not have responded during that time."""
    node.hold(writes=True)
    node.has_leader = False
    node.remove()
    await trio.sleep(50)
    node.has_leader = True
    assert await node.removed_after() > 9.8


async def test_creating_a_region_group_recalls_all_leases(autojump_clock: trio.testing.MockClock, node: Node) -> None:
    """Changes replicated from other regions cannot wait for a lease."""
    lease = node.hold(writes=False)
    node.volume.do(CreateRegionGroup(b"g" * 16, "home"))
    node.recalling.wake()
    await trio.sleep(0.01)
    assert (A, LeasesRecalled((lease,))) in node.pushed
    assert not node.volume.take(B, node.volume.directory, writes=False)


async def test_the_number_of_changes_waiting_for_leases_is_limited(
    autojump_clock: trio.testing.MockClock, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The holder can still return its lease at the limit."""
    monkeypatch.setattr(lease_recall, "_WAITING_MAX", 1)
    lease = node.hold(writes=False)
    node.remove()
    with pytest.raises(Overloaded):
        node.remove()
    node.recalling.submit(
        SessionOperation(ReturnLeases((lease,)), A, RequestNumber(999), RequestNumber(0)), lambda _: None
    )
    assert await node.removed_after() < 0.05


def test_a_completed_change_is_freed_without_the_garbage_collector() -> None:
    """A reference cycle per request used to keep its memory until a collection, and made those more frequent."""

    def done(_: Outcome) -> None:
        """Stand in for a connection's callback, which references the request."""

    node, kept = Node(), weakref.ref(done)
    node.recalling.submit(
        SessionOperation(Unlink(node.volume.directory, b"f"), B, RequestNumber(1000), RequestNumber(0)), done
    )
    del done
    assert kept() is None
