"""Opening one replica of a group other than the root group: its data directory, and the services of a node."""

import os
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial
from pathlib import Path
from typing import Final

import attrs
from msgspec.structs import asdict

from dwd.codec.encryption import SecretKey
from dwd.daemon.config import ServeOptions
from dwd.daemon.create_volume import open_bricks
from dwd.daemon.node import build_node, running
from dwd.daemon.unlocking import use_key
from dwd.daemon.wiring import group
from dwd.daemon.wiring.group import GroupConfiguration
from dwd.daemon.wiring.node import Node
from dwd.model.errors import CorruptStore, StoreFailed, VolumeMismatch
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.model.partition_ids import first_index
from dwd.raft.configuration import Configuration
from dwd.raft.log_loss_recovery import recovering_state
from dwd.raft.record import encode_begin_behind, encode_record
from dwd.raft.types import HardState
from dwd.statemachine.apply import apply
from dwd.statemachine.schema.commands import Command, MakeVolume, Operation
from dwd.statemachine.schema.state import State
from dwd.storage.metastore.discovery import DiscoveredVolume, find_volume
from dwd.storage.metastore.diverged_file import check_not_diverged
from dwd.storage.metastore.loader import open_metadata
from dwd.storage.metastore.sqlite_store import SqliteStore
from dwd.storage.metastore.wal_file import open_wal
from dwd.system.host.data_dir import DataDirectory
from dwd.wire.group_messages import GroupStart

_ROOT_MODE: Final = 0o755


@asynccontextmanager
async def open_group(start: GroupStart, configuration: GroupConfiguration) -> AsyncIterator[Node]:
    """Open a replica, creating it if this node has none. Raises Refusal, Fault."""
    identity, data = start.identity, Path(os.fsdecode(start.directory))
    options = ServeOptions(data, existing=True, strict=False, **asdict(start.options))
    if start.key is not None:
        use_key(identity, SecretKey(start.key))
    async with AsyncExitStack() as stack:
        data_dir = stack.enter_context(closing(DataDirectory.open(data)))
        check_not_diverged(data)
        _link_certificates(data)
        found = _find(data_dir, start)
        bricks = open_bricks(data_dir, identity)
        for brick in bricks.values():
            stack.callback(brick.close)
        opened = stack.enter_context(open_metadata(data_dir, found, options.metadata_mirrors))
        if found.held != identity:
            opened.mirrors.identity_changed(identity)
        node = await build_node(
            data_dir, identity, bricks, opened, options, None, partial(group.connect, configuration=configuration)
        )
        stack.callback(node.bricks.close)
        configuration.adopt(node, start.settings)
        async with running(node):
            yield node


def _link_certificates(data: Path) -> None:
    """Link to the node's cluster directory, which a standalone node does not have yet."""
    link = data / "cluster"
    try:
        if not link.is_symlink():
            if link.is_dir():  # the data directory was copied by a program that follows links, such as scp
                shutil.rmtree(link)
            link.symlink_to("../../cluster")
    except OSError as error:
        raise StoreFailed(f"{link}: {error.strerror}") from error


def _find(data_dir: DataDirectory, start: GroupStart) -> DiscoveredVolume:
    identity = start.identity
    if not (data_dir.path / "identity").exists() and (data_dir.path / _CREATING).exists():
        for directory in (data_dir.wal, data_dir.store.parent):  # a crash interrupted the creation
            shutil.rmtree(directory, ignore_errors=True)
    found = find_volume(data_dir.path, [Path(brick.path) for brick in identity.bricks], identity.group)
    if found is None:
        _create(data_dir, start)
        return DiscoveredVolume(identity, None, None, identity)
    if (found.identity.volume, found.identity.node, found.identity.group) != (
        identity.volume,
        identity.node,
        identity.group,
    ):
        raise VolumeMismatch(f"{data_dir.path} belongs to another volume, node or group")
    return attrs.evolve(found, identity=identity)


_CREATING: Final = "identity.new"  # which storing the identity replaces


def _create(data_dir: DataDirectory, start: GroupStart) -> None:
    """Create the group with this node as its only member, or else an empty replica that the leader fills."""
    identity = start.identity
    if start.founding is None and (not data_dir.in_cluster or start.settings.replicas == (identity.node,)):
        raise CorruptStore(f"{data_dir.path} has lost the metadata of group {identity.group}; run `dwd recover`")
    if start.former_term is None:
        raise CorruptStore(
            f"{data_dir.path} has no metadata, and the other replicas of group {identity.group} must run to supply it. "
            f"If only one is left, stop its node and run `dwd recover --group {identity.group}` there"
        )
    try:
        (data_dir.path / _CREATING).touch(mode=0o600)
        data_dir.store.parent.mkdir(mode=0o700)
    except OSError as error:
        raise StoreFailed(f"{data_dir.path}: {error.strerror}") from error
    SqliteStore.create(data_dir.store, identity.volume)
    with closing(open_wal(data_dir.wal, identity.volume)[0]) as wal:
        if start.founding is not None:
            make_volume = MakeVolume(start.seed, os.geteuid(), os.getegid(), _ROOT_MODE)
            applied = _seed(data_dir, start, (make_volume, start.founding))
            wal.append(
                encode_begin_behind(HardState(Term(1), NodeId(0), applied), applied, Configuration((identity.node,)))
            )
        elif start.former_term:  # it must not vote until it has again whatever it acknowledged
            empty_state = HardState(Term(0), NodeId(0), LogIndex(0))
            wal.append(encode_record(recovering_state(Term(start.former_term), empty_state), []))
        wal.sync()
    data_dir.put_identity(identity)


def _seed(data_dir: DataDirectory, start: GroupStart, operations: tuple[Operation, ...]) -> LogIndex:
    """Apply a group's first commands, so that no state exists in which it could take itself for the root group."""
    index = first_index(start.identity.group)
    with closing(SqliteStore.open(data_dir.store, start.identity.volume)) as store:
        state = State(store)
        for operation in operations:
            index = LogIndex(index + 1)
            apply(state, index, Command(start.identity.created, operation))
        store.mark_applied(index)
        store.begin_flush()
        store.write_flush()
        store.end_flush()
    return index
