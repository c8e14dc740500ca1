"""A command's declaration alone registers it and decides which node runs it."""

import importlib
import pkgutil
from types import SimpleNamespace

import attrs
import msgspec
import pytest
import trio

import dwd.wire.admin
from dwd.gateways.admin.leader_proxy import leader_commands, with_the_leader
from dwd.gateways.admin.server import serve_verb
from dwd.wire.admin import audit, compliance, group_figures, partitions, slo
from dwd.wire.admin.command import AdminCommand, Routing
from dwd.wire.admin.registry import VERBS, VERSION
from dwd.wire.admin.reports import VersionReport
from dwd.wire.admin.users import CREDENTIAL_LOOKUP


def test_every_declared_command_is_registered():
    modules = [
        importlib.import_module(f"dwd.wire.admin.{one.name}") for one in pkgutil.iter_modules(dwd.wire.admin.__path__)
    ]
    assert {one.name for module in modules for one in vars(module).values() if isinstance(one, AdminCommand)} == {
        *VERBS,
        CREDENTIAL_LOOKUP.name,
        compliance.NODE_CLIENTS.name,
        slo.NODE_SLO.name,
        *(partitions.PARTITION_JOB.name, partitions.OLDER_MOUNTS.name),
        *(f"group {name}" for name in ("flush", "cut", "read-cut", "segments", "hold", "rewrap")),
        *(one.name for one in vars(group_figures).values() if isinstance(one, AdminCommand)),
        *(one.name for one in (audit.AUDIT_SUBMIT, audit.EXPORT_BEGIN, audit.EXPORT_READ, audit.VERIFY_NODE)),
    }


@pytest.mark.parametrize("routing", Routing)
async def test_a_follower_routes_a_new_command_as_declared(routing):
    async def on_follower(*_):
        return VersionReport(version="follower", admin_protocol=1)

    async def on_leader(*_):
        return msgspec.msgpack.encode(VersionReport(version="leader", admin_protocol=1))

    handlers = [serve_verb(attrs.evolve(VERSION, name="new", routing=routing), on_follower)]
    group = SimpleNamespace(leads=False, leader=1, changed=trio.Event())
    services = SimpleNamespace(group=group, nodes=None, to_leader=SimpleNamespace(ask=on_leader))
    (routed,) = with_the_leader(services, handlers)
    report = await routed.perform(msgspec.Raw(msgspec.msgpack.encode({})), lambda _: None)
    assert report.version == ("follower" if routing is Routing.LOCAL else "leader")
    assert len(leader_commands(handlers)) == (routing is not Routing.LOCAL)
