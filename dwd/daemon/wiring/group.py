"""Wiring of a group other than the root group, which a child process of the daemon runs."""

from functools import partial
from typing import NoReturn

import attrs

from dwd.cluster.membership import Membership
from dwd.daemon.recovery.bucket_checkpointing import BucketCheckpointer
from dwd.daemon.startup import NodeStartup
from dwd.daemon.wiring import (
    backup_fill,
    bricks,
    buckets,
    checkpoints,
    cluster,
    copies,
    database,
    expiry,
    group_data,
    node_status,
    operations,
    quotas,
    replicas,
    retention,
    schedules,
    trash,
)
from dwd.daemon.wiring.access import Access, build_accounts
from dwd.daemon.wiring.assembly import assemble
from dwd.daemon.wiring.file_services import build_metadata, sole_owner
from dwd.daemon.wiring.hooks import Hooks, root_only
from dwd.daemon.wiring.mount_audit import RootRecorder
from dwd.daemon.wiring.node import Node
from dwd.daemon.wiring.partition_access import RootDirectories
from dwd.daemon.wiring.resources import NodeResources
from dwd.daemon.wiring.shared import build_shared
from dwd.model.errors import BadRequest
from dwd.security.audit.mount_access import MountAuditing
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.partition_commands import SyncGroup
from dwd.storage.files.client_gate import ClientGate
from dwd.storage.files.space import UsageElsewhere
from dwd.storage.maintenance.other_groups import OtherGroups
from dwd.storage.maintenance.rebalance import Rebalancer
from dwd.wire.clients import Client
from dwd.wire.group_messages import GroupSettings
from dwd.wire.messages import PartitionMap


@attrs.define(eq=False)
class GroupConfiguration:
    """The latest settings that the node's daemon has sent."""

    settings: GroupSettings

    def adopt(self, node: Node, settings: GroupSettings) -> None:
        """Apply new settings. Raises CorruptIdentity, NotTrusted."""
        node.peering.configure_group(settings)
        self.settings, node.admin.throttle.budget = settings, settings.budget
        node.mount_services.auditing.set_policy(settings.audit)


def connect(resources: NodeResources, hooks: Hooks, configuration: GroupConfiguration) -> Node:
    """Construct and connect all services without starting them."""
    data_dir, locations, options = resources.data_dir, resources.locations, resources.options
    consensus, peering = resources.consensus, resources.peering
    metadata = build_metadata(resources, hooks, sole_owner)
    users, trail = build_accounts(metadata)
    access = Access(
        users=users,
        trail=trail,
        auditing=MountAuditing(configuration.settings.audit, hooks.record_access),
        gate=ClientGate(check=_admitted_by_root, admitted=_admitted_by_root),
        check_new_bucket=root_only,
        is_partition_open=RootDirectories(data_dir.path).is_open,
    )
    hooks.record_access.fill(RootRecorder(data_dir.path).record)
    hooks.may_serve.fill(lambda: True)  # a volume in PostgreSQL has no partitions, so there is no standby
    hooks.sharers.fill(lambda: configuration.settings.sharers)
    _confine_to_group(hooks)

    shared = build_shared(
        resources,
        hooks,
        metadata,
        access,
        is_replica=lambda node: node in consensus.members.members,
        placement=lambda: frozenset(metadata.state.partitions.group.replicas),
    )
    files, admin, groups, views = shared.files, shared.admin, shared.groups, shared.views
    segments, mounts, garbage = shared.file_services.segments, files.mounts, shared.maintenance.garbage
    in_bucket = BucketCheckpointer(
        data_dir, locations, options, consensus, metadata, segments, shared.file_services.buckets, groups, int
    )
    checkpointers = checkpoints.Checkpointers(shared.checkpointer, in_bucket)

    # The root group has the nodes, bricks and settings, and records the command that led to a call in this group.
    features = [
        node_status.connect_group(admin),
        bricks.connect_group(admin),
        cluster.connect_group(admin.cluster),
        schedules.connect_group(shared.scheduler),
        replicas.connect(consensus, metadata, segments, admin.healer, groups),
        group_data.connect(
            data_dir,
            locations,
            peering,
            metadata,
            garbage,
            shared.maintenance.compactor,
            mounts,
            shared.cut_source,
            checkpointers.take,
        ),
        backup_fill.connect_group(consensus, metadata, segments, shared.maintenance),
        quotas.connect(metadata, views, mounts, files.files, shared.quota_monitor),
        retention.connect(peering, consensus, metadata, views, mounts, files.files),
        expiry.connect(shared.guarded_clock),
        checkpoints.connect_group(hooks, data_dir, options, consensus, shared.scheduler, checkpointers),
        checkpoints.connect_hold(shared.recovery_hold),
        database.connect_absent(checkpointers),
        operations.connect_group(consensus, metadata, segments, admin, shared.quota_monitor),
        trash.connect_group(metadata, garbage, files.space, shared.guarded_clock),
        copies.connect(locations, metadata, garbage, groups, shared.partition_paths, resources.bucket_guard),
        buckets.connect(
            options,
            segments,
            admin.throttle,
            shared.file_services.buckets,
            shared.file_services.traffic,
            shared.file_services.cache,
        ),
    ]
    consensus.on_applied.append(partial(buckets.relist_on_arrival, resources.bricks))
    node = assemble(resources, hooks, shared, trail, features, leader_tasks=(), are_groups_current=_has_no_children)
    consensus.on_applied.append(
        partial(_configured, node.node_startup, shared.membership, shared.maintenance.rebalancer)
    )
    consensus.on_replaced.append(node.node_startup.attach)
    return node


def _confine_to_group(hooks: Hooks) -> None:
    """Fill the hooks through which the root group covers the whole volume."""
    hooks.other_groups.fill(OtherGroups)
    hooks.usage_elsewhere.fill(UsageElsewhere)
    hooks.on_space_report.fill(lambda: None)
    hooks.security_overview.fill(lambda: None)
    hooks.extend_overview.fill(lambda own: own)
    hooks.extend_readings.fill(lambda own: own)
    hooks.partition_map.fill(lambda _: PartitionMap((), (), complete=True))
    hooks.connect_mount.fill(_refuse_relay)
    hooks.enable_profile.fill(root_only)


def _admitted_by_root(_: Client) -> None:
    """Leave the admission to the root group, which has the profiles and a connection from each of these clients."""


async def _refuse_relay(group: int) -> NoReturn:
    raise BadRequest(f"this daemon does not relay connections to group {group}")


async def _has_no_children() -> bool:
    return True


def _configured(
    startup: NodeStartup, membership: Membership, rebalancer: Rebalancer, command: Command, _: Outcome
) -> None:
    """Act on the nodes and bricks that the root group has passed on."""
    if type(command.operation) is SyncGroup:
        startup.attach()
        membership.wake()
        rebalancer.balance()
