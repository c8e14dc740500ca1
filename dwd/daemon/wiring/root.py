"""Wiring of the root group, which a node's daemon runs."""

from dwd.daemon.database_monitor import DatabaseMonitor
from dwd.daemon.feature import Feature
from dwd.daemon.ownership import Ownership
from dwd.daemon.recovery.bucket_checkpointing import BucketCheckpointer
from dwd.daemon.wiring import (
    alerts,
    anomalies,
    audit,
    backup,
    backup_fill,
    balance,
    bricks,
    buckets,
    catalog,
    checkpoints,
    cluster,
    compliance,
    copies,
    cve,
    database,
    directory_paths,
    drills,
    expiry,
    keys,
    node_status,
    partitions,
    posture,
    quotas,
    region_access,
    regions,
    replicas,
    retention,
    schedules,
    slo,
    snapshots,
    tiers,
    trash,
    upgrade,
)
from dwd.daemon.wiring import users as users_wiring
from dwd.daemon.wiring.access import Access, build_accounts
from dwd.daemon.wiring.assembly import assemble
from dwd.daemon.wiring.file_services import build_metadata, sole_owner
from dwd.daemon.wiring.hooks import Hooks
from dwd.daemon.wiring.node import Node
from dwd.daemon.wiring.resources import NodeResources
from dwd.daemon.wiring.shared import build_shared
from dwd.model.scope import Scope
from dwd.monitoring.native_reads import native_read_rows
from dwd.monitoring.sources import MonitoringSource
from dwd.partitions.controller import Controller
from dwd.partitions.survey import Survey
from dwd.security.audit.mount_access import AccessRecorder, MountAuditing
from dwd.security.compliance.enforcement import Enforcer
from dwd.security.compliance.storage_tls import StorageTls
from dwd.storage.files.client_gate import ClientGate
from dwd.system.net.s3_session import endpoint_tls_problem
from dwd.wire.admin.group_statistics import GroupStatistics


def connect(resources: NodeResources, hooks: Hooks, ownership: Ownership | None) -> Node:
    """Construct and connect all services without starting them. `ownership` is None unless the log is in PostgreSQL."""
    data_dir, locations, options = resources.data_dir, resources.locations, resources.options
    consensus, peering = resources.consensus, resources.peering
    database_monitor = None if ownership is None else DatabaseMonitor(ownership)
    metadata = build_metadata(
        resources, hooks, sole_owner if database_monitor is None else database_monitor.confirm_owner
    )

    users, trail = build_accounts(metadata)
    auditing = MountAuditing(None, hooks.record_access)
    recorder = AccessRecorder(metadata, trail, users, auditing)
    hooks.record_access.fill(recorder.record)
    enforcer = Enforcer(metadata, trail, recorder.objection)
    storage_tls = StorageTls(
        metadata=metadata,
        enforcer=enforcer,
        database_problem="" if ownership is None else ownership.tls_problem(),
        endpoint_problem=endpoint_tls_problem,
    )
    access = Access(
        users=users,
        trail=trail,
        auditing=auditing,
        gate=ClientGate(check=enforcer.check_client, admitted=enforcer.admitted),
        check_new_bucket=storage_tls.check_new_bucket,
        is_partition_open=_closed,
    )

    shared = build_shared(resources, hooks, metadata, access, is_replica=lambda _: True, placement=lambda: None)
    files, admin, groups, views = shared.files, shared.admin, shared.groups, shared.views
    segments, mounts, garbage = shared.file_services.segments, files.mounts, shared.maintenance.garbage
    survey = Survey(metadata, groups, peering.is_connected)
    controller = Controller(metadata, consensus, groups, survey)
    standbys: list[str] = []  # the connected hosts of a volume in PostgreSQL
    group_statistics: dict[int, GroupStatistics] = {}  # the latest of each other group
    in_bucket = BucketCheckpointer(
        data_dir,
        locations,
        options,
        consensus,
        metadata,
        segments,
        shared.file_services.buckets,
        groups,
        int if database_monitor is None else database_monitor.logged_bytes,
    )
    checkpointers = checkpoints.Checkpointers(shared.checkpointer, in_bucket)

    features = [
        node_status.connect(admin),
        bricks.connect(admin, peering.others.run_on_node),
        cluster.connect(admin.cluster),
        replicas.connect(consensus, metadata, segments, admin.healer, groups),
        snapshots.connect(metadata, views, files, groups, shared.guarded_clock),
        backup.connect(
            data_dir,
            locations,
            resources.key,
            peering,
            metadata,
            segments,
            views,
            garbage,
            shared.maintenance.compactor,
            mounts,
            trail,
            groups,
            shared.cut_source,
        ),
        backup_fill.connect(consensus, metadata, segments, shared.maintenance, admin.cluster, groups),
        drills.connect(data_dir),
        upgrade.connect(data_dir, admin.upgrade),
        quotas.connect(metadata, views, mounts, files.files, shared.quota_monitor),
        directory_paths.connect(metadata, mounts, groups),
        cluster.connect_addresses(peering),
        checkpoints.connect(
            hooks,
            data_dir,
            options,
            consensus,
            metadata,
            shared.scheduler,
            shared.file_services.buckets,
            groups,
            checkpointers,
            has_database=ownership is not None,
        ),
        checkpoints.connect_hold(shared.recovery_hold),
    ]
    if ownership is None or database_monitor is None:
        hooks.may_serve.fill(lambda: True)  # no standby can take over
        enroll = peering.enroll_mount
        features.append(database.connect_absent(checkpointers))
    else:
        from dwd.daemon.host_sharing import HostSharing  # noqa: PLC0415 - loads the cryptography library

        sharing = HostSharing(
            data_dir, locations, options, peering, metadata, files, admin.rejections, standbys, ownership
        )
        hooks.may_serve.fill(sharing.may_serve)
        enroll = sharing.enroll
        features += database.connect(
            locations, shared.file_services.buckets, ownership, database_monitor, sharing, in_bucket
        )
    partitioning, routing = partitions.connect(
        hooks,
        data_dir,
        locations,
        options,
        resources.key,
        peering,
        consensus,
        metadata,
        segments,
        files,
        admin.throttle,
        admin.overview,
        groups,
        survey,
        shared.partition_paths,
        group_statistics,
        controller,
    )
    features += [
        copies.connect(locations, metadata, garbage, groups, shared.partition_paths, resources.bucket_guard),
        partitioning,
        Feature(
            monitoring=MonitoringSource(
                readings=peering.readings, rows=lambda: native_read_rows(files.mounts.measures.counters())
            )
        ),
        *users_wiring.connect(peering, files, users, admin.rejections, trail, enroll, routing),
        node_status.connect_check_ids(admin.fsck),  # after the users, whose features include the routing
        backup.connect_suspended(locations, metadata, users, trail),
        alerts.connect(data_dir, locations, resources.key, peering, consensus, metadata, segments, mounts, admin),
        cve.connect(data_dir),
        keys.connect(data_dir, locations, resources.key, metadata, segments, groups, standbys, checkpointers.take),
        anomalies.connect(data_dir, consensus, metadata, mounts, shared.guarded_clock, group_statistics),
        slo.connect(data_dir, locations, options, peering, metadata, mounts, admin.status_service, admin.health),
        expiry.connect(shared.guarded_clock),
        balance.connect(locations, metadata, groups, survey, shared.partition_paths, controller),
        catalog.connect(
            data_dir, locations, resources.key, metadata, mounts, admin.status_service, trail, groups, shared.cut_source
        ),
        retention.connect(peering, consensus, metadata, views, mounts, files.files),
        regions.connect(data_dir, locations, metadata, views, mounts, files.files, admin.cluster, shared.guarded_clock),
        audit_log := audit.connect(data_dir, locations, resources.key, peering, consensus, metadata, users, trail),
        posture.connect(
            hooks,
            data_dir,
            options,
            peering,
            metadata,
            segments,
            admin,
            trail,
            groups,
            shared.partition_paths,
            audit_log,
        ),
        buckets.connect(
            options,
            segments,
            admin.throttle,
            shared.file_services.buckets,
            shared.file_services.traffic,
            shared.file_services.cache,
        ),
        schedules.connect(shared.scheduler),
    ]
    # The remaining features run or extend commands of those before them.
    features.append(
        trash.connect(
            metadata,
            garbage,
            files,
            admin.cluster,
            groups,
            shared.partition_paths,
            shared.guarded_clock,
            tuple(features),
        )
    )
    features.append(
        tiers.connect(options, resources.key, metadata, segments, users, shared.scheduler, standbys, tuple(features))
    )
    features = compliance.connect(
        data_dir,
        locations,
        resources.key,
        peering,
        consensus,
        metadata,
        mounts,
        auditing,
        users,
        admin.health,
        trail,
        groups,
        group_statistics,
        enforcer,
        storage_tls,
        recorder,
        features,
    )
    features += region_access.connect(hooks, shared.geo, consensus, trail, features)
    return assemble(
        resources,
        hooks,
        shared,
        trail,
        features,
        leader_tasks=(admin.cluster.ca_rotator.run, shared.maintenance.ejector.run, *shared.geo.leader_tasks),
        are_groups_current=lambda: groups.use_certificates(peering.shared_with_groups()[1]),
    )


async def _closed(_scope: Scope, _partition: int, _snapshot: int) -> bool:
    """Refuse, because the root group has the directories above each partition and no other group to ask."""
    return False
