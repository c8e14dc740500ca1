"""Wiring of what every replica of every group does for partitions: it serves the root group, and purges."""

import os
from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Final, get_args

from dwd.cluster.membership import Membership
from dwd.daemon.feature import Feature
from dwd.model.ids import NodeId
from dwd.operations.backup.snapshot_reclaim import SnapshotReclaimer
from dwd.partitions.core import directory
from dwd.partitions.groups import Groups
from dwd.partitions.monitor import GROUP_CODES, REPLICA_CODES
from dwd.partitions.purge import Purger
from dwd.partitions.replica import ReplicaService
from dwd.partitions.replica_files import ReplicaFiles
from dwd.partitions.write_barrier import BarrierExpiry
from dwd.servers.admin.services import AdminServices
from dwd.servers.mount.services import MountServices
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.partition_commands import (
    ActivatePartition,
    BarrierOperation,
    CancelExport,
    CancelImport,
    ReleasePartition,
)
from dwd.statemachine.schema.partition_table import Residency
from dwd.statemachine.schema.shared_rows import used_bytes
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.files.tombstone_reaper import TombstoneReaper
from dwd.storage.maintenance.healing import Healer
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.wire.group_messages import Counters, Finding, ReplicaReport

_FINDINGS_MAX: Final = 64
_BARRIER_COMMANDS: Final = frozenset(get_args(BarrierOperation))


def service(consensus: Consensus, files: MountServices, admin: AdminServices, membership: Membership) -> ReplicaService:
    """Return the handler of the root group's requests."""
    return ReplicaService(
        files.metadata,
        partial(_report, consensus, files, admin),
        membership.transfer_to,
        ReplicaFiles(files.metadata, files.mounts, files.files, files.reader),
        lambda: Counters(os.getpid(), admin.status_service.statistics("").values),
    )


def connect(consensus: Consensus, metadata: Metadata, segments: Segments, healer: Healer, groups: Groups) -> Feature:
    """Return the feature's tasks."""
    purger, expiry = Purger(metadata), BarrierExpiry(metadata)

    def applied(command: Command, _: Outcome) -> None:
        if type(command.operation) in {ReleasePartition, CancelImport}:
            purger.wake()
        elif type(command.operation) in {ActivatePartition, CancelExport}:  # writes were refused during the pause
            segments.request_sweep()
            healer.relist()  # no group has healed it meanwhile
        elif type(command.operation) in _BARRIER_COMMANDS:
            expiry.changed.set()

    consensus.on_applied.append(applied)
    return Feature(
        tasks=(groups.own.files.run,),
        leader_tasks=(purger.run, expiry.run, SnapshotReclaimer(metadata).run, TombstoneReaper(metadata).run),
    )


def _report(consensus: Consensus, files: MountServices, admin: AdminServices) -> ReplicaReport:
    state, members = files.metadata.state, consensus.members
    table, is_serving = state.partitions, files.mounts.loaded.is_set()
    is_replaceable = consensus.is_stalled and len(members.voters) > 1  # an only replica still serves reads
    arriving = (
        table.by_id[partition] for partition in table.hidden if table.by_id[partition].residency is not Residency.FROZEN
    )
    return ReplicaReport(
        node=consensus.node_id,
        pid=os.getpid(),
        is_serving=is_serving and consensus.node_id in members.members and not is_replaceable,
        leader=NodeId(0) if consensus.leader == consensus.node_id and not consensus.leads else consensus.leader,
        voters=members.voters if consensus.members_settled else (),
        learners=members.learners,
        configured=directory.digest(state, table.group.replicas),
        inodes=state.volume.inodes,
        used_bytes=used_bytes(state),
        has_segments=state.has_garbage
        or any(any(state.store.range(*keys.table(letter), 1)) for letter in (b"S", b"o")),
        unsettled=tuple(arriving),
        removed=() if table.is_root else tuple(partition.id for partition in table.by_id.values() if partition.removed),
        reads=dict(files.partitions.reads),
        writes=dict(files.partitions.writes),
        findings=tuple(islice(_findings(admin, leads=consensus.leads), _FINDINGS_MAX))
        if is_serving and not table.is_root
        else (),
        term=consensus.statistics().term,
    )


def _findings(admin: AdminServices, *, leads: bool) -> Iterator[Finding]:
    """Yield the replica's own problems and, on the leader, those of the group's data."""
    for symptom in admin.health.recent_symptoms():
        if symptom.code in (GROUP_CODES if leads else REPLICA_CODES):
            yield Finding(symptom.code.name, symptom.subject, symptom.text, symptom.count, symptom.unnamed)
