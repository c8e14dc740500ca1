"""A command's declaration alone registers it and decides which node runs it."""

import importlib
import pkgutil
from types import SimpleNamespace

import attrs
import msgspec
import pytest
import trio

import dwd.wire.admin
from dwd.servers.admin.leader_proxy import routed
from dwd.servers.admin.server import bind
from dwd.wire.admin import audit, compliance, group_statistics, partitions, recovery, slo
from dwd.wire.admin.command import AdminCommand, Routing
from dwd.wire.admin.registry import COMMANDS_BY_NAME, VERSION
from dwd.wire.admin.reports import VersionReport
from dwd.wire.admin.users import CREDENTIAL_LOOKUP


def test_every_declared_command_is_registered():
    modules = [
        importlib.import_module(f"dwd.wire.admin.{module.name}")
        for module in pkgutil.iter_modules(dwd.wire.admin.__path__)
    ]
    assert {var.name for module in modules for var in vars(module).values() if isinstance(var, AdminCommand)} == {
        *COMMANDS_BY_NAME,
        CREDENTIAL_LOOKUP.name,
        "directory path",
        *("backup unfilled", "backup fill segments", "backup fill end", "group fill"),
        *("quota boundary", "backup audit blocks", "backup audit logs", "conflict extract begin", "audit access"),
        compliance.NODE_CLIENTS.name,
        slo.NODE_SLO.name,
        recovery.NODE_OLDEST_STATE.name,
        *(partitions.PARTITION_JOB.name, partitions.OLDER_MOUNTS.name, partitions.PARTITION_ACCESS.name),
        *(f"group {name}" for name in ("flush", "cut", "read-cut", "segments", "hold", "rewrap", "trash", "links")),
        *(f"group {name}" for name in ("pin", "copy-pin", "renew-pin", "release-pin", "checkpoint")),
        *(var.name for var in vars(group_statistics).values() if isinstance(var, AdminCommand)),
        *(command.name for command in (audit.AUDIT_SUBMIT, audit.EXPORT_BEGIN, audit.EXPORT_READ, audit.VERIFY_NODE)),
    }


@pytest.mark.parametrize("routing", Routing)
async def test_a_follower_routes_a_new_command_as_declared(routing):
    async def on_follower(*_):
        return VersionReport(version="follower", admin_protocol=1)

    async def on_leader(*_):
        return msgspec.msgpack.encode(VersionReport(version="leader", admin_protocol=1))

    command = bind(attrs.evolve(VERSION, name="new", routing=routing), on_follower)
    group = SimpleNamespace(leads=False, leader=1, changed=trio.Event())
    services = SimpleNamespace(group=group, nodes=None, to_leader=SimpleNamespace(request=on_leader))
    report = await routed(services, command).perform(msgspec.Raw(msgspec.msgpack.encode({})), lambda _: None)
    assert report.version == ("follower" if routing is Routing.LOCAL else "leader")
