"""In every role, no request is served unless the scope guard and the audit guard have both allowed it."""

import errno
from types import SimpleNamespace
from typing import get_args
from unittest.mock import AsyncMock, Mock

import attrs
import msgspec
import pytest
import trio
import trio.testing

from dwd.model.cluster_version import NEWEST
from dwd.model.errors import NamespaceRefusal
from dwd.model.identity import Identity
from dwd.model.limits import TICKET_S
from dwd.model.scope import Scope
from dwd.servers.mount.audit_guard import AuditGuard
from dwd.servers.mount.authorization import Authorizer
from dwd.servers.mount.rpc import MountConnection
from dwd.servers.mount.scope_guard import ScopeGuard
from dwd.servers.mount.services import Origin
from dwd.statemachine.schema.state import State
from dwd.storage.files.client_gate import ClientGate
from dwd.system.net.channel import Channel
from dwd.wire import messages as wire
from tests.unit.servers.mount.stub_services import (
    HELLO,
    WELCOME,
    Services,
    connection_slot,
    frame_of,
    read_replies,
)
from tests.unit.statemachine.volume import Volume

GREETINGS = {
    "session": msgspec.structs.replace(HELLO, version=NEWEST),
    "snapshot": wire.OpenSnapshot(wire.PROTOCOL_VERSION, "daily", version=NEWEST),
    "reader": wire.OpenReader(wire.PROTOCOL_VERSION, 0, "/mnt"),
    "relay": wire.OpenGroup(wire.PROTOCOL_VERSION, 1, "/mnt"),
}
ONLY_FIRST = {*map(type, GREETINGS.values()), wire.Confine, wire.Identify, wire.IdentifyLocal}
DENIED = NamespaceRefusal(errno.EXFULL)


def example(kind):
    """Return a value of a message's type, so that a new request is tested without being listed."""
    types = msgspec.inspect
    match kind:
        case types.StructType():
            return kind.cls(**{field.name: example(field.type) for field in kind.fields if field.required})
        case types.UnionType():
            return example(kind.types[0])
        case types.EnumType():
            return next(iter(kind.cls))
    values = {types.IntType: 1, types.FloatType: 1.0, types.BoolType: False, types.BytesType: b"x", types.StrType: "x"}
    return values.get(type(kind), ())


def serve(nursery):
    async def to_replica(_):
        return Channel(serve(nursery), lambda: None), trio.sleep_forever

    stubs = Services(is_always_fresh=True)
    auditing = SimpleNamespace(policy=None, observers=set())
    services = attrs.evolve(stubs.bound(), partitions=Mock(connect=to_replica), auditing=auditing, orphans=Mock())
    ours, theirs = trio.socket.socketpair()
    nursery.start_soon(MountConnection(trio.SocketStream(theirs), services, connection_slot()).run)
    return trio.SocketStream(ours)


@pytest.fixture(autouse=True)
def audited_volume(monkeypatch):
    opened = (Mock(state=Volume().state), wire.SnapshotOpened(1, WELCOME))
    monkeypatch.setattr("dwd.servers.mount.snapshots.open_snapshot", AsyncMock(return_value=opened))
    monkeypatch.setattr(State, "version", NEWEST)
    monkeypatch.setattr(Authorizer, "active_audit", property(lambda authorizer: authorizer._audit_guard))
    monkeypatch.setattr(AuditGuard, "unrecorded", lambda *_: [])
    monkeypatch.setattr(ScopeGuard, "check", lambda *_: None)
    for module in ("handler", "session"):  # the examples need not be valid
        monkeypatch.setattr(f"dwd.servers.mount.{module}.check_request", lambda _: None)


async def greet(mount, role):
    await mount.send_all(frame_of(1, wire.Confine(Scope(Identity("alice", 1, 1)))) + frame_of(1, GREETINGS[role]))
    return (await read_replies(mount, 1))[0]


@pytest.mark.parametrize("role", GREETINGS)
@pytest.mark.parametrize("guard", [(ScopeGuard, "check"), (AuditGuard, "check_read")], ids=["scope", "audit"])
async def test_every_request_is_checked_or_ends_the_connection(autojump_clock, nursery, monkeypatch, role, guard):
    for kind in get_args(wire.Request):
        with trio.fail_after(1), monkeypatch.context() as patches:
            async with serve(nursery) as mount:
                assert not isinstance(await greet(mount, role), wire.Failed)
                if role == "relay":
                    await mount.send_all(frame_of(1, GREETINGS["session"]))
                    await read_replies(mount, 1)
                patches.setattr(*guard, Mock(side_effect=DENIED))
                await mount.send_all(frame_of(2, example(msgspec.inspect.type_info(kind))))
                if kind in ONLY_FIRST or (role == "reader" and kind is not wire.ReadLocated):
                    assert not await mount.receive_some(), kind
                else:
                    assert (await read_replies(mount, 1))[0].number == DENIED.number, kind


@pytest.mark.parametrize("role", GREETINGS)
@pytest.mark.parametrize("guard", [(ScopeGuard, "check"), (ClientGate, "enter")], ids=["scope", "gate"])
async def test_nothing_is_served_after_a_refused_greeting(autojump_clock, nursery, monkeypatch, role, guard):
    monkeypatch.setattr(*guard, Mock(side_effect=[DENIED]))
    with trio.fail_after(1):
        async with serve(nursery) as mount:
            assert (await greet(mount, role)).number == DENIED.number
            if role != "relay":
                await mount.send_all(frame_of(2, wire.ReadLocated(1, 0, 1, 1)))
            assert not await mount.receive_some()


def authorizer_on(node, origin):
    return Authorizer(attrs.evolve(Services().bound(), maps=Mock(node=node)), origin, Mock())


@pytest.mark.parametrize("replica", [1, 2])
@pytest.mark.parametrize("origin", [Origin(), Origin("standby"), Origin(user=Identity("alice", 0, 0))])
def test_only_a_client_of_the_same_node_gets_paths_and_keys_in_any_group(origin, replica):
    """Both nodes have the same host name."""
    relay, group = authorizer_on(1, origin), authorizer_on(replica, Origin())
    assert all(map(group.introduce, relay.introductions()))
    assert relay.recipient(9).is_local == (origin == Origin())
    assert group.recipient(9).is_local == (origin == Origin() and replica == 1)


async def test_a_ticket_ends_with_the_first_audit_record_of_its_files(mock_clock):
    authorizer = authorizer_on(1, Origin())
    authorizer.enter("/mnt", NEWEST)
    now = trio.current_time()
    authorizer.active_audit._readable.update({8: now + 5, 9: now + 10 * TICKET_S})
    assert [authorizer.recipient(*numbers).valid_s for numbers in ((9,), (8, 9), (7,))] == [TICKET_S, 5, 0]
