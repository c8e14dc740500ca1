"""The child process that builds the projection from a checkpoint. It copies only the columns of the schema."""

import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import apsw
import msgspec

from dwd.catalog.core.messages import Advanced, BuildJob, Built, NeedsGroup, Row
from dwd.catalog.core.schema import SCHEMA, USAGE_QUERY
from dwd.catalog.io.audit_table import fill_audit
from dwd.catalog.io.child import receive, send, serve
from dwd.catalog.io.file_tables import FileTables
from dwd.catalog.io.memory_database import open_database
from dwd.catalog.io.segment_tables import SegmentTables
from dwd.codec.encryption import SecretKey
from dwd.model.errors import SqlLimit
from dwd.model.ids import VolumeId
from dwd.model.units import KIB, MIB, NS_PER_S
from dwd.operations.backup.core.history import HISTORY, CompletedBackup
from dwd.partitions.core.cuts import groups_with_data
from dwd.partitions.io.cut_files import open_cut
from dwd.security.audit.io.directory import AuditDirectory
from dwd.statemachine.namespace.partitions import own_inodes
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State
from dwd.storage.metastore.keyring import add_key
from dwd.wire.admin.catalog import USAGE_ROWS_MAX

_PAGE_BYTES: Final = 16 * KIB  # each page costs a call into Python


def build(job: BuildJob) -> Built:
    """Fill the memory file. Raises SqlLimit, CorruptStore."""
    key = None if job.key is None else SecretKey(job.key)
    if key is not None:
        add_key(VolumeId(job.volume), key)
    database = open_database(job.descriptor, writable=True)
    database.pragma("page_size", _PAGE_BYTES)
    database.pragma("journal_mode", "OFF")
    database.pragma("max_page_count", job.bytes_max // _PAGE_BYTES)
    try:
        database.execute("BEGIN;" + SCHEMA)
        warning = fill_audit(database, AuditDirectory(Path(os.fsdecode(job.audit)), "", key))
        _fill(database, job)
        database.execute("COMMIT")
    except apsw.FullError as error:
        raise SqlLimit(f"the tables of this volume exceed their limit of {job.bytes_max // MIB} MiB") from error
    return Built(tuple(database.execute(USAGE_QUERY, ("/", USAGE_ROWS_MAX + 2))), warning)


def _fill(database: apsw.Connection, job: BuildJob) -> None:
    """Add the root group, and then one group after another."""
    files = FileTables(database, job.protection, lambda done: send(Advanced(done, max(done, total))))
    segments = SegmentTables(database)
    with open_cut(Path(os.fsdecode(job.checkpoint))) as (root, _):
        total, groups = root.volume.inodes, groups_with_data(root)
        files.add_root(root.store)
        _insert(database, _other_tables(root, job))
        segments.add(root.segments(b"S") if job.with_segments else ())
    for group in groups:
        send(NeedsGroup(group))
        with open_cut(Path(os.fsdecode(receive(bytes))), root) as (state, _):
            total += own_inodes(state)
            served = (record.root for record in state.partitions.by_id.values() if record.is_visible)
            files.add_partitions(state.store, served)
            segments.add(state.segments(b"S") if job.with_segments else ())
    files.finish()
    segments.finish()


def _insert(database: apsw.Connection, tables: dict[str, Iterable[Row]]) -> None:
    for table, rows in tables.items():
        marks = ", ".join("?" * len(database.execute(f"PRAGMA table_info({table})").fetchall()))
        database.executemany(f"INSERT INTO {table} VALUES ({marks})", rows)  # noqa: S608 - our own names


def _other_tables(state: State, job: BuildJob) -> dict[str, Iterable[Row]]:
    snapshots = (
        (
            snapshot.changed,
            snapshot.name,
            snapshot.series,
            snapshot.created // NS_PER_S,
            snapshot.expires // NS_PER_S or None,
            snapshot.inodes,
        )
        for snapshot in state.read_snapshots().by_id.values()
    )
    return {"snapshots": snapshots, "bricks": _bricks(state, job), "nodes": _nodes(state), "backups": _backups(state)}


def _bricks(state: State, job: BuildJob) -> Iterator[Row]:
    for brick in state.bricks():
        facts = msgspec.structs.astuple(job.bricks[brick.id]) if brick.id in job.bricks else (None,) * 4
        yield brick.id, brick.node, brick.domain, brick.weight, brick.admin_state.name.lower(), *facts


def _nodes(state: State) -> Iterator[Row]:
    for node in state.nodes():
        location = (node.address, node.region, node.zone, node.rack)
        yield node.id, node.name, *location, node.admin_state.name.lower(), node.witness, node.joined // NS_PER_S


def _backups(state: State) -> Iterator[Row]:
    for _, raw in state.store.range(*keys.documents(HISTORY)):
        yield msgspec.structs.astuple(msgspec.json.decode(records.DOCUMENT.decode(raw).value, type=CompletedBackup))


if __name__ == "__main__":
    serve(BuildJob, build)
