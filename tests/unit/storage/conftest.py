"""Consensus of a single node, on a real log and a real store."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from dwd.model.ids import LogIndex, NodeId, VolumeId
from dwd.raft.node import Group, RaftNode
from dwd.raft.quorum import Voters
from dwd.raft.record import Recovery
from dwd.statemachine.schema.commands import Command, MakeVolume
from dwd.statemachine.schema.state import State
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.consensus.replicas import NOBODY
from dwd.storage.metastore.sqlite_store import SqliteStore
from dwd.storage.metastore.wal_file import FileWal, open_wal
from tests.unit.fixtures.lone_hooks import CONSENSUS_HOOKS

VOLUME = VolumeId(b"v" * 16)
NODE = NodeId(1)


@pytest.fixture
def wal(tmp_path: Path) -> Iterator[FileWal]:
    """An empty log."""
    log, _ = open_wal(tmp_path / "wal", VOLUME)
    yield log
    log.close()


@pytest.fixture
def store(tmp_path: Path) -> Iterator[SqliteStore]:
    """An empty state store."""
    SqliteStore.create(tmp_path / "db", VOLUME)
    opened = SqliteStore.open(tmp_path / "db", VOLUME)
    yield opened
    opened.close()


@pytest.fixture
def consensus(wal: FileWal, store: SqliteStore) -> Consensus:
    """Return the leader of a single-node group, with a volume."""
    recovery = Recovery(drop_to=LogIndex(0))
    raft = RaftNode(Group(NODE, Voters(frozenset({NODE}))), recovery, LogIndex(0), lambda _: 0)
    made = Consensus(raft, recovery.positions, wal, store, State(store), replicas=NOBODY, **CONSENSUS_HOOKS)
    made.start()
    made.propose([Command(1, MakeVolume(1, 0, 0, 0o755))])
    return made
