"""A restore applies settings only to the inodes that it has restored."""

import errno
import stat
from contextlib import closing
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from msgspec.structs import replace

from dwd.model.cluster_version import NEWEST
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT
from dwd.model.protection import parse_protection
from dwd.operations.trash.removals import Directories
from dwd.operations.trash.restore import TrashRestorer
from dwd.partitions.commands import PartitionCommands
from dwd.statemachine.schema.commands import MakeNode, Rename
from dwd.statemachine.schema.file_commands import MakeUnnamed
from dwd.statemachine.schema.records import RemovalRecord, RemovedSettings
from dwd.statemachine.schema.state import State
from dwd.storage.maintenance.quotas import QuotaService
from dwd.wire.admin.partitions import PARTITION_ENABLE
from dwd.wire.admin.protection import PROTECT
from dwd.wire.admin.quotas import QUOTA_SET
from tests.unit.fixtures.admin_node import AdminNode
from tests.unit.fixtures.storage_node import DIRECTORY, FILE

PROTECTED = RemovedSettings(parse_protection("None"))


class Restorer(TrashRestorer):
    """Treats its sources as removed."""

    async def _find(self, number, to):
        source, existing = await super()._find(number, to)
        return replace(source, links=0), existing


@pytest.fixture
async def admin(tmp_path, monkeypatch):
    node = AdminNode(tmp_path)
    monkeypatch.setattr(State, "version", NEWEST)
    monkeypatch.setattr(QuotaService, "_without_exclusive_mounts", lambda _: AsyncMock())
    with closing(node.data):
        yield node


@pytest.mark.parametrize(
    ("mode", "settings"),
    [
        (FILE, PROTECTED),
        (DIRECTORY, PROTECTED),
        (DIRECTORY, RemovedSettings(quota=(0, 1))),
        (DIRECTORY, RemovedSettings(is_partitioned=True)),
    ],
)
async def test_settings_do_not_follow_a_redirected_path(admin, mode, settings):
    node, state = admin.storage, admin.storage.state
    parent, source = node.make(b"p", mode=DIRECTORY), node.make(b"source", mode=mode)
    other = node.make(b"x", node.make(b"b", mode=DIRECTORY), mode)
    mounts = AsyncMock(all=list)
    quotas = QuotaService(node.metadata, mounts, Mock(), AsyncMock(row=Mock()))
    partitions = PartitionCommands(
        node.metadata, mounts, *[Mock()] * 4, has_database=False, older_mounts=AsyncMock(return_value=[])
    )

    async def change(operation):
        if isinstance(operation, MakeUnnamed):  # it needs a real session
            raise NamespaceRefusal(errno.EOPNOTSUPP)
        if isinstance(operation, MakeNode):
            operation = replace(operation, number=state.volume.next_number)
        return await node.metadata.perform(operation)

    async def redirect_and_run(command, request):
        await change(Rename(ROOT, b"p", ROOT, b"q"))
        await change(MakeNode(ROOT, b"p", 0, stat.S_IFLNK | 0o777, 0, 0, target=b"b"))
        if command is PROTECT:
            return await admin.request(command.report, command.name, request)
        return await (quotas.put(request, Mock()) if command is QUOTA_SET else partitions.enable(request))

    record = RemovalRecord(1, source, stat.S_IFMT(mode), 0, parent, b"x", 0, 0, 0, is_last_link=True, settings=settings)
    directories = Directories()
    directories.names[parent] = ROOT, b"p"
    directories.add(0, record)
    restorer = Restorer(
        AsyncMock(side_effect=lambda query: query(state, state)), Mock(), Mock(change=change), overwrite=False,
        show=Mock(), directories=directories, space=Mock(), run_command=redirect_and_run, warnings=[],
        top=b"/p/x", new_top=b"/p/x", base=(b"/p", parent),
    )  # fmt: skip
    await restorer.run([directories.item(0, b"", record)], AsyncMock())

    assert state.policy(other) is None
    assert state.quotas.of_directory(other) is None
    assert other not in state.partitions.directories
    (problem,) = restorer.totals.problems
    assert f"/p/x is inode {other}, not {state.find_entry(parent, b'x').number};" in problem


@pytest.mark.parametrize("command", [PROTECT, QUOTA_SET, PARTITION_ENABLE])
def test_ordinary_requests_omit_the_field_that_older_releases_refuse(command):
    assert b"if_inode" not in msgspec.msgpack.encode(command.request(path="/"))
