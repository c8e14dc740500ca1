"""Wiring of metadata checkpoints, the data that they refer to, the log in PostgreSQL, and address changes."""

from functools import partial

from dwd.daemon.database_monitor import DatabaseMonitor, no_readings
from dwd.daemon.feature import Feature, FeatureContext
from dwd.daemon.ownership import Ownership
from dwd.daemon.recovery.bucket_checkpointing import BucketCheckpointer
from dwd.daemon.recovery.checkpointing import Checkpointer
from dwd.daemon.recovery.hold import RecoveryHold
from dwd.daemon.recovery.protection_checkpoints import ProtectionCheckpoints
from dwd.daemon.wiring.group_data import with_heartbeats
from dwd.model.ids import LogIndex
from dwd.model.partition_ids import ROOT_GROUP
from dwd.monitoring.sources import MonitoringSource
from dwd.partitions.group_data import GroupData
from dwd.servers.admin.server import BoundAdminCommand, bind
from dwd.wire.admin.group_data import GROUP_CHECKPOINT, DataReport
from dwd.wire.admin.recovery import NODE_OLDEST_STATE, NODE_SET_ADDRESS


def connect(context: FeatureContext, ownership: Ownership | None) -> list[Feature]:
    """Return the features' commands, tasks and reports."""
    addresses = Feature(commands=[bind(NODE_SET_ADDRESS, lambda request, _: context.peering.set_address(request))])
    if context.peering.is_witness or not context.options.checkpoint_s:
        return [addresses, _hold(context, None), Feature(commands=_on_request(context, None))]
    monitor = None if ownership is None else DatabaseMonitor(ownership)
    on_disks, in_bucket = (
        Checkpointer(context),
        BucketCheckpointer(context, int if monitor is None else monitor.logged_bytes),
    )

    async def take_both() -> None:
        try:
            await on_disks.take()
        finally:
            await in_bucket.take()

    async def take_all() -> None:
        try:
            await take_both()  # first, so that the groups' checkpoints have every snapshot that this one lists
        finally:
            await in_bucket.take_in_groups()

    scheduled = on_disks.take if context.locations.identity.group else take_all
    context.checkpointers.append(take_both)
    context.consensus.log_needed_from = on_disks.log_needed_from
    context.garbage.holds.checkpoint = in_bucket.needed_from
    context.scheduler.add_builtin("checkpoint", context.options.checkpoint_s, on_disks.last_success, scheduled)
    protections = ProtectionCheckpoints(context, take_both)
    context.consensus.on_applied.append(protections.applied)
    checkpoints = Feature(
        commands=_on_request(context, in_bucket),
        wrap=protections.wrap,
        monitoring=MonitoringSource(readings=in_bucket.readings, rows=in_bucket.rows),
        tasks=[on_disks.watch, on_disks.advance, protections.run],
        leader_tasks=[in_bucket.run],
        at_start=[on_disks.at_start],
        at_stop=[on_disks.at_stop, in_bucket.at_stop],
    )
    hold = _hold(context, on_disks)
    if ownership is None or monitor is None:
        return [addresses, checkpoints, hold, Feature(monitoring=MonitoringSource(readings=no_readings))]
    context.consensus.log_needed_from = lambda durable: min(durable, in_bucket.needed_from() or LogIndex(0))
    context.metadata.confirm_owner = monitor.confirm_owner
    database = Feature(
        monitoring=MonitoringSource(monitor.symptoms, monitor.readings, monitor.rows),
        tasks=[monitor.run],
        before_stop=[monitor.stopping],
        at_start=[partial(ownership.begin, context, partial(in_bucket.take, throttled=False))],
    )
    return [addresses, checkpoints, hold, _other_hosts(context, ownership), database]


def _on_request(context: FeatureContext, in_bucket: BucketCheckpointer | None) -> list[BoundAdminCommand]:
    """Connect the checkpoints in the bucket that the root group asks for. `in_bucket` is None if they are disabled."""

    async def upload(index: int) -> DataReport:
        if in_bucket is not None:
            await (in_bucket.include(index) if index else in_bucket.take())
        return DataReport()

    async def checkpoint(group: int, index: int) -> None:
        if group == ROOT_GROUP:
            await upload(index)
        elif context.buckets.present is not None:
            await GroupData(context.metadata, context.groups).checkpoint(group, index)

    if context.locations.identity.group:
        return [bind(GROUP_CHECKPOINT, lambda request, show: with_heartbeats(partial(upload, request.index), show))]
    context.groups.upload_checkpoint = checkpoint
    return []


def _other_hosts(context: FeatureContext, ownership: Ownership) -> Feature:
    from dwd.daemon.host_sharing import HostSharing  # noqa: PLC0415 - loads the cryptography library

    sharing = HostSharing(context, ownership)
    context.files.mounts.may_serve = sharing.may_serve
    context.peering.enroll_without_cluster = sharing.enroll
    monitoring = MonitoringSource(sharing.symptoms, sharing.readings, sharing.rows)
    return Feature(monitoring=monitoring, tasks=[sharing.run], at_start=[sharing.begin], before_stop=[sharing.stopping])


def _hold(context: FeatureContext, checkpointer: Checkpointer | None) -> Feature:
    context.garbage.holds.recovery = hold = RecoveryHold(context, checkpointer)
    return Feature(
        peer_commands=[bind(NODE_OLDEST_STATE, lambda request, _: hold.reply(request))],
        monitoring=MonitoringSource(hold.symptoms, hold.readings, hold.rows),
        leader_tasks=[hold.run],
    )
