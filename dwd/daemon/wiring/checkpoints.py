"""Wiring of metadata checkpoints, and of the holds on the log and the data that they need."""

from functools import partial

import attrs

from dwd.daemon.config import ServeOptions
from dwd.daemon.feature import Feature, Task
from dwd.daemon.recovery.bucket_checkpointing import BucketCheckpointer
from dwd.daemon.recovery.checkpointing import Checkpointer
from dwd.daemon.recovery.hold import RecoveryHold
from dwd.daemon.recovery.protection_checkpoints import ProtectionCheckpoints
from dwd.daemon.wiring.group_data import with_heartbeats
from dwd.daemon.wiring.hooks import Hooks, root_only
from dwd.model.ids import LogIndex
from dwd.model.partition_ids import ROOT_GROUP
from dwd.monitoring.sources import MonitoringSource
from dwd.operations.scheduler.scheduler import Scheduler
from dwd.partitions.group_data import GroupData
from dwd.partitions.groups import Groups
from dwd.servers.admin.server import bind
from dwd.storage.bricks.buckets import Buckets
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.metadata.metadata import Metadata
from dwd.system.host.data_dir import DataDirectory
from dwd.wire.admin.group_data import GROUP_CHECKPOINT, DataReport
from dwd.wire.admin.recovery import NODE_OLDEST_STATE


@attrs.frozen
class Checkpointers:
    """The writers of a replica's checkpoints. Methods raise DwError, and do nothing if checkpoints are disabled."""

    on_disks: Checkpointer | None  # None if they are disabled
    in_bucket: BucketCheckpointer

    async def take_on_disks(self) -> None:
        """Write a checkpoint to the bricks, unless the newest is current."""
        if self.on_disks is not None:
            await self.on_disks.take()

    async def upload(self, index: int = 0) -> None:
        """Make the checkpoint in the bucket include a log index, or by default the current state."""
        if self.on_disks is not None:
            await (self.in_bucket.include(index) if index else self.in_bucket.take())

    async def take(self) -> None:
        """Write both kinds, even if the first fails."""
        try:
            await self.take_on_disks()
        finally:
            await self.upload()


def connect(
    hooks: Hooks,
    data_dir: DataDirectory,
    options: ServeOptions,
    consensus: Consensus,
    metadata: Metadata,
    scheduler: Scheduler,
    buckets: Buckets,
    groups: Groups,
    checkpointers: Checkpointers,
    *,
    has_database: bool,
) -> Feature:
    """Return the feature of the root group, which also asks the other groups for checkpoints in the bucket."""

    async def take_all() -> None:
        try:
            await checkpointers.take()  # first, so that the groups' checkpoints have every snapshot that this one lists
        finally:
            await checkpointers.in_bucket.take_in_groups()

    async def upload(group: int, index: int) -> None:
        if group == ROOT_GROUP:
            await checkpointers.upload(index)
        elif buckets.present is not None:
            await GroupData(metadata, groups).checkpoint(group, index)

    hooks.upload_checkpoint.fill(upload)
    return _connect(hooks, data_dir, options, consensus, scheduler, checkpointers, take_all, has_database=has_database)


def connect_group(
    hooks: Hooks,
    data_dir: DataDirectory,
    options: ServeOptions,
    consensus: Consensus,
    scheduler: Scheduler,
    checkpointers: Checkpointers,
) -> Feature:
    """Return the feature of another group."""

    async def upload(index: int) -> DataReport:
        await checkpointers.upload(index)
        return DataReport()

    hooks.upload_checkpoint.fill(root_only)
    feature = _connect(
        hooks, data_dir, options, consensus, scheduler, checkpointers, checkpointers.take_on_disks, has_database=False
    )
    return feature.with_commands(
        bind(GROUP_CHECKPOINT, lambda request, show: with_heartbeats(partial(upload, request.index), show))
    )


def _connect(
    hooks: Hooks,
    data_dir: DataDirectory,
    options: ServeOptions,
    consensus: Consensus,
    scheduler: Scheduler,
    checkpointers: Checkpointers,
    scheduled: Task,
    *,
    has_database: bool,
) -> Feature:
    on_disks, in_bucket = checkpointers.on_disks, checkpointers.in_bucket
    if on_disks is None:
        hooks.log_needed_from.fill(lambda durable: durable)
        hooks.checkpoint_hold.fill(lambda: None)
        return Feature()
    if has_database:  # a standby starts from the checkpoint in the bucket
        hooks.log_needed_from.fill(lambda durable: min(durable, in_bucket.needed_from() or LogIndex(0)))
    else:
        hooks.log_needed_from.fill(on_disks.log_needed_from)
    hooks.checkpoint_hold.fill(in_bucket.needed_from)
    scheduler.add_builtin("checkpoint", options.checkpoint_s, on_disks.last_success, scheduled)
    protections = ProtectionCheckpoints(data_dir, checkpointers.take)
    consensus.on_applied.append(protections.applied)
    return Feature(
        wrap=protections.wrap,
        monitoring=MonitoringSource(readings=in_bucket.readings, rows=in_bucket.rows),
        tasks=[on_disks.watch, on_disks.advance, protections.run],
        leader_tasks=[in_bucket.run],
        at_start=[on_disks.at_start],
        at_stop=[on_disks.at_stop, in_bucket.at_stop],
    )


def connect_hold(hold: RecoveryHold) -> Feature:
    """Return the commands, tasks and reports of the hold on the data that a recovery could need."""
    return Feature(
        peer_commands=[bind(NODE_OLDEST_STATE, lambda request, _: hold.reply(request))],
        monitoring=MonitoringSource(hold.symptoms, hold.readings, hold.rows),
        leader_tasks=[hold.run],
    )
