"""The file API decides where a change goes and when it is acknowledged, without a mount connection."""

import errno
from types import SimpleNamespace

import pytest

from dwd.model.errors import NamespaceRefusal, NoSpace, Unreachable
from dwd.statemachine.geo.realms import NOT_AT_PRIMARY
from dwd.statemachine.schema.commands import FileData, MakeNode, OpenSession
from dwd.statemachine.schema.file_commands import Allocate, CloneRange, MakeUnnamed, ReleaseUnnamed
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.storage.files.api import FileApi
from dwd.wire.messages import Mutate, Store
from tests.unit.fixtures.lone_hooks import ignore
from tests.unit.statemachine.volume import Volume

SESSION = b"s" * 16
CREATE = Mutate(1, 0, MakeNode(1, b"a", 0, 0o100644, 0, 0))
WRITE = Store(1, 0, (FileData(2, ((0, 1, 0),)),), durable=True)
RETRY = Refused(errno.EAGAIN)


class Node:
    """Every service behind the API, and the gateway in front of it. `events` records the calls in order."""

    state, has_ample_space, haste = None, True, SimpleNamespace(note=lambda: None)

    def __init__(self, *, forwards=False, needs_quorum=False, outcome=Done()):  # noqa: B008 - immutable
        self.events, self.tasks, self.syncs = [], [], []
        self.is_sent, self.is_far, self.outcome = lambda _: forwards, lambda _: needs_quorum, outcome
        self.check_metadata = self.applied = lambda: None
        self.recalled = lambda *_: None
        volume = Volume()
        volume.do(OpenSession(SESSION, "/mnt"))
        self.state = volume.state
        self.finish, self.when_durable = self.events.append, self.syncs.append
        self.api = FileApi(self, self, self, self, self, self, check_log_space=ignore)

    def submit(self, *arguments):
        self.events.append("logged")
        arguments[-1](self.outcome)

    store_inline = submit

    async def change(self, *_):
        self.events.append("forwarded")
        return self.outcome

    store = change

    async def until_seen(self, *_):
        pass

    async def declined(self, _):
        return RETRY

    async def reached(self, _):
        self.events.append("quorum")

    def start(self, work, held_bytes=0):
        self.tasks.append(work)

    def hold(self):
        return lambda: self.events.append("released")

    async def run(self):
        while self.tasks:
            await self.tasks.pop()
        return self.events


@pytest.mark.parametrize(
    ("settings", "events"),
    [
        ({}, ["logged", Done()]),
        ({"forwards": True}, ["forwarded", Done()]),
        ({"needs_quorum": True}, ["logged", "quorum", Done()]),
        ({"outcome": NOT_AT_PRIMARY}, ["logged", RETRY]),
    ],
)
async def test_a_change_is_routed_and_acknowledged_according_to_its_realm(settings, events):
    node = Node(**settings)
    node.api.change(SESSION, CREATE, node)
    assert await node.run() == events
    node = Node(**settings)
    node.api.store(SESSION, Store(1, 0, WRITE.files, durable=False), bytearray(), 0, node)
    assert await node.run() == events


async def test_a_durable_write_is_acknowledged_after_the_sync():
    node = Node()
    assert node.api.store(SESSION, WRITE, bytearray(), 0, node)
    assert await node.run() == ["logged"]
    node.syncs.pop()()
    assert node.events == ["logged", "released", Done()]


async def test_a_store_that_skipped_a_sealed_file_is_refused():
    node = Node(outcome=Done(value=1))
    node.api.store(SESSION, WRITE, bytearray(), 0, node)
    assert await node.run() == ["logged", Refused(errno.EPERM)]


async def test_no_acknowledgment_without_the_quorum():
    async def unreachable(_):
        raise Unreachable("no quorum")

    node = Node(needs_quorum=True)
    node.reached = unreachable
    node.api.change(SESSION, CREATE, node)
    with pytest.raises(Unreachable):
        await node.run()
    assert node.events == ["logged"]


def test_a_full_volume_refuses_new_names_but_answers_a_retry():
    def full():
        raise NoSpace("full")

    node = Node()
    node.check_metadata = full
    with pytest.raises(NoSpace):
        node.api.change(SESSION, CREATE, node)
    node.recalled = lambda *_: Done()
    node.api.change(SESSION, CREATE, node)
    assert node.events == ["logged", Done()]


@pytest.mark.parametrize(
    "operation",
    [Allocate(2, 0, 1, True, True), CloneRange(2, 0, 1, 3, 0), MakeUnnamed(1, 0, 0o100644, 0, 0), ReleaseUnnamed(2)],
)
def test_new_commands_are_not_logged_before_the_upgrade_is_finalized(operation):
    node = Node()
    node.state = SimpleNamespace(version=1, volume=node.state.volume)
    with pytest.raises(NamespaceRefusal) as refusal:
        node.api.change(SESSION, Mutate(1, 0, operation), node)
    assert (refusal.value.number, node.events) == (errno.EOPNOTSUPP, [])
