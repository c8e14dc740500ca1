"""Node metrics: the public names for the counters that the services keep."""

from enum import StrEnum
from typing import Final

from dwd.model.limits import JOBS_MAX, NODES_MAX, PARTITION_GROUPS_MAX
from dwd.model.region import REGIONS_MAX
from dwd.wire.burn_rates import OBJECTIVES, WINDOWS_S
from dwd.wire.health import CODES, SEVERITIES
from dwd.wire.metric import SERIES_MAX, Label, counter, gauge, histogram

BRICKS_MAX: Final = 512  # bricks with their own series; dwfs_bricks counts all
_BRICK: Final = Label("brick", most=BRICKS_MAX)
_NODE: Final = Label("node", most=NODES_MAX)

# ---- identity ----

BUILD_INFO: Final = gauge("dwfs_build_info", "Always 1; the label gives the running version.", Label("version"))
VOLUME_INFO: Final = gauge(
    "dwfs_volume_info",
    "Always 1; the labels give the volume id and its protection mode.",
    Label("volume"),
    Label("protection"),
)
CLUSTER_VERSION: Final = gauge("dwfs_cluster_version", "The cluster version, which dwd upgrade finalize raises.")
CLUSTER_VERSION_SUPPORTED: Final = gauge(
    "dwfs_cluster_version_supported", "The newest cluster version that this node supports."
)
FILE_LOCKS: Final = gauge("dwfs_file_locks", "File locks and waiting lock requests on the volume.")
SCRAPE_SECONDS: Final = gauge(
    "dwfs_scrape_duration_seconds", "Time taken to collect the metrics for the previous scrape."
)

# ---- capacity ----

VOLUME_SIZE: Final = gauge("dwfs_volume_size_bytes", "Total capacity for file data at the volume's protection mode.")
VOLUME_AVAILABLE: Final = gauge("dwfs_volume_available_bytes", "Free space for file data.")
VOLUME_GRANTED: Final = gauge("dwfs_volume_granted_bytes", "Free space that is kept for the buffered writes of mounts.")
VOLUME_USED: Final = gauge("dwfs_volume_used_bytes", "Space used by file data.")
VOLUME_STORED: Final = gauge(
    "dwfs_volume_stored_bytes", "Size of all segments, including overwritten data not yet compacted."
)
VOLUME_INLINE: Final = gauge(
    "dwfs_volume_inline_bytes", "Size of small files and writes stored inline in the state store."
)
VOLUME_INODES: Final = gauge("dwfs_volume_inodes", "Number of files, directories and links.")
METADATA_FREE: Final = gauge("dwfs_metadata_free_bytes", "Free space on the device that holds the data directory.")
LOG_RESERVE: Final = gauge(
    "dwfs_log_reserve_bytes", "Space set aside for the log; it shrinks while the data directory's device is full."
)

# ---- bricks ----

BRICK_SIZE: Final = gauge("dwfs_brick_size_bytes", "Total capacity of the brick's device.", _BRICK)
BRICK_FREE: Final = gauge("dwfs_brick_free_bytes", "Free space on the brick's device.", _BRICK)
BRICK_ONLINE: Final = gauge(
    "dwfs_brick_online", "1 if the brick is online and healthy, otherwise 0; see dwd brick ls.", _BRICK
)
BRICK_FAULTS: Final = counter("dwfs_brick_faults_total", "Operations on the brick that failed or timed out.", _BRICK)
BRICK_LATENCY: Final = gauge(
    "dwfs_brick_latency_seconds", "Recent latency of operations on the brick, as seen from this node.", _BRICK
)
BRICK_STATES: Final = ("online", "suspected", "missing", "faulted", "other-volume")
BRICK_STANDINGS: Final = ("active", "draining", "ejected")
BRICKS: Final = gauge("dwfs_bricks", "Number of bricks by health state.", Label("state", BRICK_STATES))
BRICKS_STANDING: Final = gauge(
    "dwfs_bricks_standing", "Number of bricks by admin state.", Label("standing", BRICK_STANDINGS)
)

# ---- segments: writing, reading, erasure code ----

SEGMENTS_WRITTEN: Final = counter("dwfs_segments_written_total", "Segments written for file data.")
SEGMENT_WRITTEN: Final = counter(
    "dwfs_segment_written_bytes_total", "File data written to segments, after compression."
)
SHARDS_FAILED: Final = counter(
    "dwfs_shards_failed_total", "Shard writes that failed while the rest of the segment was written."
)
SEGMENT_FALLBACKS: Final = counter(
    "dwfs_segment_fallbacks_total", "Segments written with weaker protection than configured."
)
SEGMENT_DATA_BYTES: Final = counter(
    "dwfs_segment_data_bytes_total", "File data written to segments, before compression and encryption."
)
ENCRYPTED: Final = gauge("dwfs_encrypted", "1 if the volume is encrypted.")
KEY_ROTATED: Final = gauge("dwfs_root_key_timestamp_seconds", "Time at which this node's root key came into use.")
_SERIES: Final = Label("series", ("latency", "errors", "growth", "deletes", "rewrites"))
ANOMALY_OBSERVED: Final = gauge("dwfs_anomaly_observed", "A series' value in the current five minutes.", _SERIES)
ANOMALY_EXPECTED: Final = gauge("dwfs_anomaly_expected", "A series' usual value at this time, once learned.", _SERIES)
ANOMALY_LIMIT: Final = gauge("dwfs_anomaly_limit", "The value above which a series is anomalous.", _SERIES)
BALANCE_ACTIONS: Final = counter(
    "dwfs_balance_actions_total",
    "Actions of the load balancer on this node.",
    Label("action", ("move_leader", "move_replica", "split")),
    Label("outcome", ("done", "failed")),
)
BALANCE_BUSIEST_GROUP: Final = gauge("dwfs_balance_busiest_group_ratio", "Share of a core used by the busiest group.")
BALANCE_IMBALANCE: Final = gauge("dwfs_balance_imbalance_ratio", "Metadata load of the busiest node over the mean.")
BALANCE_UNRELIEVED: Final = gauge("dwfs_balance_unrelieved_groups", "Hot groups for which no action is planned.")
SEGMENT_READS: Final = counter("dwfs_segment_reads_total", "Segment ranges read.")
SEGMENT_READ: Final = counter("dwfs_segment_read_bytes_total", "Bytes read from segments.")
LOCATED_READ: Final = counter(
    "dwfs_located_read_bytes_total", "Bytes that client-only mounts read here because this node has them."
)
DIRECT_READ: Final = counter("dwfs_direct_read_bytes_total", "Bytes that mounts and gateways have read by maps.")
TICKET_READ: Final = counter("dwfs_ticket_read_bytes_total", "Bytes that this node has sent to the holders of tickets.")
TICKETS_REFUSED: Final = counter(
    "dwfs_tickets_refused_total", "Reads whose ticket had expired, was another holder's or did not cover the range."
)
SEGMENT_COMPUTED: Final = counter(
    "dwfs_segment_reconstructions_total", "Segment ranges reconstructed from other shards."
)
ENCODING_SECONDS: Final = counter(
    "dwfs_segment_encoding_seconds_total",
    "Thread time spent encoding segments into shards, including parity and checksums.",
)
DECODING_SECONDS: Final = counter(
    "dwfs_segment_decoding_seconds_total", "Thread time spent reconstructing data that a brick could not supply."
)
SHARDS_DAMAGED: Final = counter("dwfs_shards_damaged_total", "Shards that failed verification when read.")
SHARDS_MISSING: Final = counter("dwfs_shards_missing_total", "Shards that were not found on their brick when read.")
HEDGES: Final = counter("dwfs_segment_hedges_total", "Hedged reads: reconstructions started because a shard was slow.")
HEDGES_WON: Final = counter(
    "dwfs_segment_hedges_won_total", "Hedged reads that finished before the slow shard arrived."
)
SHARDS_REBUILT: Final = counter("dwfs_shards_rebuilt_total", "Replacement shards written by rebuilds.")
SHARD_REBUILT: Final = counter("dwfs_shard_rebuilt_bytes_total", "Bytes of replacement shards written by rebuilds.")

# ---- repair, scrub and other background work ----

HEALING_STATES: Final = ("whole", "healing", "waiting")
HEALING: Final = gauge(
    "dwfs_healing_state",
    "1 for the current healing state. Meaningful on the leader only.",
    Label("state", HEALING_STATES),
)
SEGMENTS_SURVEYED: Final = gauge("dwfs_segments_surveyed", "Segments examined by the last healing pass.")
SEGMENTS_DEGRADED: Final = gauge("dwfs_segments_degraded", "Segments that are missing shards.")
SEGMENTS_ZERO_MARGIN: Final = gauge("dwfs_segments_zero_margin", "Degraded segments with no redundancy left.")
SEGMENTS_LOST: Final = gauge("dwfs_segments_lost", "Segments that cannot be read.")
SEGMENTS_AT_FALLBACK: Final = gauge(
    "dwfs_segments_at_fallback", "Segments stored with weaker protection than configured."
)
SEGMENTS_DAMAGED: Final = gauge("dwfs_segments_damaged", "Segments with damaged shards that are not yet repaired.")
SHARDS_HOMELESS: Final = gauge("dwfs_shards_homeless", "Shards that need rebuilding but have no brick available.")
SHARDS_DELEGATED: Final = counter(
    "dwfs_shards_delegated_total", "Shards that another node has fetched and decoded at this leader's request."
)
DISKS_LIMITED: Final = gauge(
    "dwfs_background_limited_disks", "Disks on which this node's repairs, moves or scrub are yielding to clients."
)
BRICK_INDEX_COMPLETE: Final = gauge(
    "dwfs_brick_index_complete", "1 if the root group's index from bricks to segments covers all segments."
)
HEALING_LEFT: Final = gauge("dwfs_healing_left_bytes", "Bytes that healing has yet to write.")
SHARDS_MENDED: Final = counter("dwfs_shards_mended_total", "Damaged shards repaired in place.")
SHARDS_RESYNCED: Final = counter("dwfs_shards_resynced_total", "Shards found again on bricks that came back online.")
SCRUB_RUNNING: Final = gauge("dwfs_scrub_running", "1 while a scrub pass is running.")
SCRUB_VERIFIED: Final = gauge("dwfs_scrub_verified_bytes", "Bytes verified by the current or last scrub pass.")
SCRUB_LEFT: Final = gauge("dwfs_scrub_left_bytes", "Bytes that the scrub pass has yet to verify.")
SCRUB_DAMAGED: Final = gauge("dwfs_scrub_damaged_shards", "Damaged shards found by the current or last scrub pass.")
SCRUB_FINISHED: Final = gauge(
    "dwfs_scrub_finish_timestamp_seconds", "Time the last scrub pass finished; 0 if none has."
)
SCRUB_MARGIN: Final = gauge(
    "dwfs_scrub_margin_seconds", "How far the scrub pass is ahead of its deadline; negative if it is late."
)
BACKGROUND_BYTES: Final = counter("dwfs_background_bytes_total", "Bytes of shard data transferred by background work.")
BACKGROUND_OPERATIONS: Final = counter("dwfs_background_operations_total", "Shards read or written by background work.")
CONVERSION_STATES: Final = ("running", "paused")
CONVERSIONS: Final = gauge(
    "dwfs_conversions", "Directory trees being converted to another protection mode.", Label("state", CONVERSION_STATES)
)
MIGRATION_LEFT: Final = gauge("dwfs_migration_left_bytes", "Bytes that have yet to move to or from the bucket.")
MIGRATED: Final = counter("dwfs_migrated_bytes_total", "Bytes moved to or from the bucket.")
ORPHANS: Final = gauge("dwfs_orphans", "Unlinked files that may still be open.")
ORPHANS_REAPED: Final = counter("dwfs_orphans_reaped_total", "Unlinked files deleted after they were closed.")
GARBAGE_SEGMENTS: Final = counter("dwfs_garbage_segments_total", "Dead segments removed by garbage collection.")
GARBAGE_STRAYS: Final = counter("dwfs_garbage_strays_total", "Unreferenced shards removed by garbage collection.")
SMALL_SEGMENTS: Final = gauge(
    "dwfs_small_segments", "Segments under 2 MiB that this node has noted for merging, up to 65,536."
)
REPACKED_SEGMENTS: Final = counter("dwfs_repacked_segments_total", "Segments written by compaction.")
REPACKED: Final = counter("dwfs_repacked_bytes_total", "Bytes moved by compaction.")
DEFRAGMENT_WAITING: Final = gauge("dwfs_defragment_waiting_files", "Files waiting to be examined for fragmentation.")
DEFRAGMENTED_EXTENTS: Final = counter("dwfs_defragmented_extents_total", "Extents rewritten by defragmentation.")
DEFRAGMENTED: Final = counter("dwfs_defragmented_bytes_total", "Bytes rewritten by defragmentation.")

# ---- Raft, the WAL and the state store ----

RAFT_ROLES: Final = ("follower", "pre-candidate", "candidate", "leader")
RAFT_ROLE: Final = gauge("dwfs_raft_role", "1 for this node's current Raft role.", Label("role", RAFT_ROLES))
RAFT_TERM: Final = gauge("dwfs_raft_term", "Latest Raft term known to this node.")
RAFT_HAS_LEADER: Final = gauge("dwfs_raft_has_leader", "1 if this node knows the current leader.")
RAFT_LEADERLESS: Final = gauge(
    "dwfs_raft_leaderless_seconds", "Time since the last contact with a leader; 0 on the leader."
)
RAFT_VOTERS: Final = gauge("dwfs_raft_voters", "Number of voting nodes.")
RAFT_LAST: Final = gauge("dwfs_raft_last_index", "Index of the last entry in this node's log.")
RAFT_COMMITTED: Final = gauge("dwfs_raft_committed_index", "Index of the last committed entry known to this node.")
RAFT_APPLIED: Final = gauge("dwfs_raft_applied_index", "Index of the last entry applied on this node.")
RAFT_DURABLE: Final = gauge("dwfs_raft_durable_index", "Index of the last entry flushed to the state store file.")
RAFT_LAG: Final = gauge(
    "dwfs_raft_follower_lag_entries", "Log entries by which a follower is behind, as seen by the leader.", _NODE
)
NODE_HEARD: Final = gauge("dwfs_node_connected", "1 if this node is connected to the given node.", _NODE)
WAL_SIZE: Final = gauge("dwfs_wal_size_bytes", "Total size of the WAL files.")
WAL_RECORDS: Final = counter("dwfs_wal_records_total", "Sequence number of the last WAL record.")
WAL_SYNCS: Final = counter("dwfs_wal_syncs_total", "WAL syncs to disk.")
WAL_SYNC_SECONDS: Final = histogram("dwfs_wal_sync_duration_seconds", "Latency of WAL syncs to disk.")
WAL_BARRIERS: Final = counter("dwfs_wal_barriers_total", "Requests that waited for a WAL sync, such as fsync.")
STORE_PENDING_ROWS: Final = gauge("dwfs_store_pending_rows", "Rows not yet flushed to the state store file.")
STORE_PENDING: Final = gauge("dwfs_store_pending_bytes", "Size of the rows not yet flushed to the state store file.")
STORE_CACHED_ROWS: Final = gauge("dwfs_store_cached_rows", "State store rows cached in memory.")
STORE_CACHED: Final = gauge("dwfs_store_cached_bytes", "Size of the state store rows cached in memory.")
STORE_READS: Final = counter(
    "dwfs_store_file_reads_total", "Row lookups that missed the cache and read the state store file."
)
STORE_FLUSHES: Final = counter("dwfs_store_flushes_total", "Batches flushed to the state store file.")
STORE_FLUSHED: Final = counter("dwfs_store_flushed_rows_total", "Rows flushed to the state store file.")

# ---- other regions; reported by the leader only ----

_REGION: Final = Label("region", most=REGIONS_MAX)
GEO_LAG: Final = gauge(
    "dwfs_geo_lag_seconds", "Replication lag between this region and the given one; 0 if nothing is pending.", _REGION
)
GEO_LAG_BYTES: Final = gauge("dwfs_geo_lag_bytes", "Bytes of file data awaiting replication.", _REGION)
GEO_LAG_COMMANDS: Final = gauge("dwfs_geo_lag_commands", "Changes awaiting replication.", _REGION)
GEO_OUT_OF_SYNC: Final = gauge(
    "dwfs_geo_out_of_sync", "1 if the region cannot take over because it may lack degraded writes.", _REGION
)
GEO_ARRIVED: Final = counter("dwfs_geo_arrived_total", "Changes received from the region.", _REGION)
GEO_IN_TIME: Final = counter(
    "dwfs_geo_arrived_in_time_total", "Changes received from the region within region_lag_target_s.", _REGION
)
GEO_IN_TIME_SHARE: Final = gauge(
    "dwfs_geo_in_time_ratio",
    "Fraction of changes received within region_lag_target_s since this node began replicating from the region; "
    "1 if none were received.",
    _REGION,
)
GEO_HEARD: Final = gauge(
    "dwfs_geo_region_heard", "1 if the region is reachable, otherwise 0; see dwd region ls.", _REGION
)

# ---- mounts, as the node sees them ----

MOUNT_STATES: Final = ("connected", "away")
MOUNTS: Final = gauge(
    "dwfs_mounts",
    "Mounts of this node by state; away means disconnected but able to reconnect.",
    Label("state", MOUNT_STATES),
)
MOUNTS_EXCLUSIVE: Final = gauge(
    "dwfs_mounts_exclusive", "Mounts with an exclusive lease, which allows caching and write-back."
)
LEASES: Final = gauge("dwfs_leases", "Inode leases held by the mounts of all nodes.")
LEASE_RECALLS: Final = counter(
    "dwfs_lease_recalls_total", "Leases recalled from a mount because another mount needed access."
)
FRESH_READS: Final = counter(
    "dwfs_fresh_reads_total",
    "Linearizable metadata reads in a cluster, served under the leader's lease (lease) or after a round trip (asked).",
    Label("by", ("lease", "asked")),
)

# ---- findings ----

FINDING: Final = gauge(
    "dwfs_finding",
    "Number of items affected by each health code; 0 while the code is muted.",
    Label("code", tuple(CODES)),
)
FINDINGS: Final = gauge(
    "dwfs_findings", "Active health codes that are not muted, by severity.", Label("severity", SEVERITIES)
)
FINDINGS_MUTED: Final = gauge("dwfs_findings_muted", "Active health codes that are muted.")

# ---- traces ----

TRACE_FATES: Final = ("exported", "dropped", "rejected")
TRACE_SPANS: Final = counter(
    "dwfs_trace_spans_total",
    "Spans from this node and its mounts that were exported, dropped, or rejected in a partial success.",
    Label("fate", TRACE_FATES),
)
TRACE_FAILURES: Final = counter("dwfs_trace_export_failures_total", "Failed attempts to export spans to the collector.")
TASK_FAILURES: Final = counter(
    "dwfs_task_failures_total", "Failed attempts of each background task.", Label("task", most=256)
)

_JOB: Final = Label("name", most=JOBS_MAX + 8)  # including the built-in jobs
_PATH: Final = Label("path", most=SERIES_MAX)
_SCENARIO: Final = Label("scenario", ("brick", "node", "quorum", "site", "region", "takeover", "bucket"))
JOB_OK: Final = gauge("dwfs_job_ok", "0 if a scheduled job's latest run failed or it is overdue, otherwise 1.", _JOB)
JOB_SUCCEEDED: Final = gauge(
    "dwfs_job_last_success_timestamp_seconds", "Unix time of a scheduled job's latest successful run.", _JOB
)
SEGMENTS_CONCENTRATED: Final = gauge(
    "dwfs_segments_concentrated", "Segments that would be unreadable if one node or wider failure domain stopped."
)
SNAPSHOTS: Final = gauge("dwfs_snapshots", "Snapshots of the volume.")
TRASH_BYTES: Final = gauge("dwfs_trash_bytes", "File data that only the trash holds. It counts as free space.")
TRASH_INODES: Final = gauge("dwfs_trash_inodes", "Files and directories in the trash.")
QUOTA_USED_BYTES: Final = gauge("dwfs_quota_used_bytes", "File data below a directory with a quota.", _PATH)
QUOTA_LIMIT_BYTES: Final = gauge("dwfs_quota_limit_bytes", "Byte limit of a quota, if it has one.", _PATH)
QUOTA_USED_INODES: Final = gauge("dwfs_quota_used_inodes", "Inodes below a directory with a quota.", _PATH)
QUOTA_LIMIT_INODES: Final = gauge("dwfs_quota_limit_inodes", "Inode limit of a quota, if it has one.", _PATH)
_GROUP: Final = Label("group", most=PARTITION_GROUPS_MAX)
GROUP_UP: Final = gauge(
    "dwfs_group_up", "1 if a Raft group has a leader. The root group's leader reports groups.", _GROUP
)
GROUP_PARTITIONS: Final = gauge("dwfs_group_partitions", "Partitions of a group.", _GROUP)
GROUP_REQUESTS: Final = gauge("dwfs_group_requests_per_second", "Recent rate of mount requests to a group.", _GROUP)
GROUP_INODES: Final = gauge("dwfs_group_inodes", "Inodes of a group.", _GROUP)
GROUP_USED: Final = gauge("dwfs_group_used_bytes", "File data of a group.", _GROUP)
RETENTION_SEALED_FILES: Final = gauge("dwfs_retention_sealed_files", "Files under retention or a legal hold.")
_PROFILE: Final = Label("profile", ("hipaa", "soc2", "iso27001"))
_OBJECTIVE: Final = Label("objective", OBJECTIVES)
SLO_ALERTS: Final = gauge("dwfs_slo_alerts_enabled", "1 if the service level objectives raise alerts.")
SLO_TARGET: Final = gauge("dwfs_slo_target_ratio", "The target of a service level objective.", _OBJECTIVE)
SLO_ACHIEVED: Final = gauge(
    "dwfs_slo_achieved_ratio", "This node's service level over 30 days; absent without data.", _OBJECTIVE
)
SLO_BUDGET_SPENT: Final = gauge(
    "dwfs_slo_budget_spent_ratio", "The share of this node's 30-day error budget that is spent.", _OBJECTIVE
)
SLO_BURN_RATE: Final = gauge(
    "dwfs_slo_burn_rate",
    "The rate at which this node spent its error budget in a window; at 1, the budget lasts 30 days.",
    _OBJECTIVE,
    Label("window", tuple(WINDOWS_S)),
)
SLO_DOWNTIME: Final = gauge("dwfs_slo_downtime_seconds", "This node's downtime in the last 30 days.")
SLO_COVERAGE: Final = gauge("dwfs_slo_coverage_ratio", "The share of the last 30 days for which this node has data.")
COMPLIANCE_ENABLED: Final = gauge("dwfs_compliance_enabled", "1 if a compliance profile is enabled.", _PROFILE)
COMPLIANCE_UNMET: Final = gauge(
    "dwfs_compliance_unmet", "Unmet requirements of an enabled compliance profile, as this node sees them.", _PROFILE
)
SQL_QUERIES: Final = counter(
    "dwfs_sql_queries_total",
    "SQL and usage queries, by outcome.",
    Label("outcome", ("ok", "invalid", "denied", "limit", "busy", "failed")),
)
SQL_SUSPICIOUS: Final = counter("dwfs_sql_suspicious_total", "SQL queries that were denied or resembled injection.")
CATALOG_BUILDS: Final = counter("dwfs_catalog_builds_total", "Completed builds of the tables for SQL queries.")
CATALOG_SIZE: Final = gauge("dwfs_catalog_size_bytes", "Memory that the tables for SQL queries occupy.")
CATALOG_BUILD_SECONDS: Final = gauge("dwfs_catalog_build_seconds", "Duration of the latest build of the SQL tables.")
TIER_MISSING: Final = gauge("dwfs_tier_missing_requirements", "Unmet requirements of the configured tier.")
RETENTION_HOLDS: Final = gauge("dwfs_retention_holds", "Named legal holds.")
UNKNOWN_SHARDS: Final = gauge("dwfs_unknown_shards", "Shards without metadata that are kept until `dwd brick purge`.")
CLOCK_JUMP: Final = gauge("dwfs_clock_jump_seconds", "Net jump of the system clock within the last hour.")
RETENTION_CLOCK_LAG: Final = gauge(
    "dwfs_retention_clock_lag_seconds", "Time by which the retention clock is behind the leader's system clock."
)
BACKUP_CREATED: Final = gauge("dwfs_backup_timestamp_seconds", "Unix time of the state in the latest backup.")
SUSPENDED: Final = gauge("dwfs_suspended_settings", "Suspended users, schedules, alert receivers and audit sinks.")
BUCKET_CHECKPOINT: Final = gauge(
    "dwfs_bucket_checkpoint_timestamp_seconds", "Unix time of the state in the bucket's newest checkpoint; leader only."
)
RECOVERY_RETAINED: Final = gauge(
    "dwfs_recovery_retained_bytes",
    "Deleted data that is kept because a recovery could need it; 0 except on the leader.",
)
RECOVERY_RELEASED: Final = counter(
    "dwfs_recovery_released_segments_total", "Segments that a recovery could need, removed because space was short."
)
DATABASE_UP: Final = gauge("dwfs_database_up", "1 while the PostgreSQL database that keeps the log commits.")
DATABASE_COMMITS: Final = counter("dwfs_database_commits_total", "Batches of log records committed to PostgreSQL.")
DATABASE_WRITTEN: Final = counter("dwfs_database_written_bytes_total", "Bytes of the log committed to PostgreSQL.")
DATABASE_STANDBYS: Final = gauge("dwfs_database_standbys", "Standbys that are connected to this owner.")
DRILL_RPO: Final = gauge("dwfs_drill_rpo_seconds", "Recovery point measured by the latest drill.", _SCENARIO)
DRILL_RTO: Final = gauge("dwfs_drill_rto_seconds", "Recovery time measured by the latest drill.", _SCENARIO)
CVE_VULNERABILITIES: Final = gauge(
    "dwfs_cve_vulnerabilities",
    "Vulnerabilities without an exception in the latest scan of the installed packages.",
    Label("severity", ("low", "medium", "high", "critical", "unknown")),
)
CVE_SCAN_OK: Final = gauge("dwfs_cve_scan_ok", "1 while the latest vulnerability scan passes and its data is current.")
CVE_SCANNED: Final = gauge("dwfs_cve_scan_timestamp_seconds", "Time of the latest vulnerability scan.")
CVE_DATA_MODIFIED: Final = gauge("dwfs_cve_data_timestamp_seconds", "Time of the newest advisory in the latest scan.")
SECURITY_FAILED: Final = gauge(
    "dwfs_security_audit_failed_rules",
    "Rules that failed in the latest security audit.",
    Label("severity", ("low", "medium", "high", "critical")),
)
SECURITY_ERRORS: Final = gauge("dwfs_security_audit_error_rules", "Rules that the latest security audit could not run.")
SECURITY_OK: Final = gauge("dwfs_security_audit_ok", "1 if the latest security audit passed.")
SECURITY_AUDITED: Final = gauge("dwfs_security_audit_timestamp_seconds", "Time of the latest security audit.")

# ---- access ----


class Boundary(StrEnum):
    """Where input reaches a node."""

    ADMIN = "admin"
    REMOTE_MOUNT = "remote-mount"


class Rejection(StrEnum):
    """Why input was rejected."""

    MALFORMED = "malformed"
    UNKNOWN = "unknown"
    INVALID_ARGUMENTS = "invalid-arguments"
    NOT_PERMITTED = "not-permitted"
    UNAUTHENTICATED = "unauthenticated"
    NUL = "nul"
    TOO_LONG = "too-long"
    SLOW_CLIENT = "slow-client"


INPUT_REJECTED: Final = counter(
    "dwfs_input_rejected_total",
    "Requests rejected as malformed, invalid or unauthorized.",
    Label("boundary", tuple(Boundary)),
    Label("reason", tuple(Rejection)),
)
USERS: Final = gauge("dwfs_users", "Number of users.")
REGIONS_WITHOUT_USERS: Final = gauge(
    "dwfs_user_replication_failing", "Regions that may lack changes to replicated users; leader only."
)
PROFILE_MISMATCHES: Final = gauge(
    "dwfs_compliance_region_mismatches", "Regions with which replication has stopped because the profiles differ."
)
REMOTE_MOUNTS: Final = gauge("dwfs_remote_mounts", "Client-only mounts connected to this node.")
GATEWAYS: Final = gauge("dwfs_gateways", "REST and S3 gateways connected to this node; `dwfs_mounts` includes them.")
_DATA_PEER: Final = Label("peer", ("node", "mount"))
DATA_CONNECTIONS: Final = gauge(
    "dwfs_data_connections", "Data connections that this node serves; a gateway counts as a mount.", _DATA_PEER
)
DATA_BYTES: Final = counter(
    "dwfs_data_connection_bytes_total",
    "Bytes on the data connections that this node serves, before encryption.",
    _DATA_PEER,
    Label("direction", ("sent", "received")),
)
DATA_REFUSALS: Final = counter(
    "dwfs_data_connection_refusals_total",
    "Data connections that this node has refused. At a limit, their clients use a slower path.",
    Label("reason", ("limit", "credential")),
)
DATA_SERVER_METRICS: Final = (DATA_CONNECTIONS, DATA_BYTES, DATA_REFUSALS, TICKET_READ, TICKETS_REFUSED)

# ---- bucket ----

BUCKET_REQUESTS: Final = counter(
    "dwfs_bucket_requests_total",
    "Requests for the bucket brick, each retry included.",
    Label("operation", ("get", "put", "list", "copy", "delete")),
    Label("outcome", ("ok", "missing", "throttled", "error")),
)
BUCKET_READ: Final = counter("dwfs_bucket_read_bytes_total", "Object data downloaded from the bucket.")
BUCKET_WRITTEN: Final = counter("dwfs_bucket_written_bytes_total", "Object data uploaded to the bucket.")
BUCKET_CACHE_HITS: Final = counter(
    "dwfs_bucket_cache_hits_total",
    "Reads of bucket data that needed no request of their own.",
    Label("cache", ("memory", "disk")),
)
BUCKET_CACHE_MISSES: Final = counter("dwfs_bucket_cache_misses_total", "Ranges that were fetched from the bucket.")
BUCKET_CACHE_SIZE: Final = gauge("dwfs_bucket_cache_size_bytes", "Disk space used by the cache of bucket data.")

_RECEIVER: Final = Label("receiver", most=16)
ALERTS: Final = gauge(
    "dwfs_alerts",
    "The cluster's current alerts, including silenced and acknowledged ones.",
    Label("severity", ("info", "warning", "critical")),
)
ALERT_NOTICES: Final = counter(
    "dwfs_alert_notices_total",
    "Attempts by this node to deliver a notice.",
    _RECEIVER,
    Label("outcome", ("delivered", "failed")),
)
ALERT_FAILING: Final = gauge("dwfs_alert_receiver_failing", "1 while this node cannot notify a receiver.", _RECEIVER)

_SINK: Final = Label("sink", most=8)
AUDIT_RECORDS: Final = gauge("dwfs_audit_records", "Records in this node's audit log, including pruned ones.")
AUDIT_UNANCHORED: Final = gauge("dwfs_audit_unanchored_records", "Audit records that no anchor covers yet.")
AUDIT_DROPPED: Final = counter("dwfs_audit_dropped_total", "Audit events that were lost because a queue was full.")
MOUNT_ACCESSES: Final = counter(
    "dwfs_audit_mount_accesses_total",
    "Audited accesses through mounts, by outcome.",
    Label("outcome", ("recorded", "denied", "failed")),
)
AUTH_FAILURES: Final = counter("dwfs_auth_failures_total", "Wrong credentials given to this node and its gateways.")
AUTH_THROTTLED: Final = gauge("dwfs_auth_throttled", "Principals and source addresses that are being throttled.")
SIEM_PENDING: Final = gauge("dwfs_siem_pending_records", "Audit records whose delivery is not confirmed.", _SINK)
SIEM_LAG: Final = gauge("dwfs_siem_lag_seconds", "Age of the oldest audit record that is pending.", _SINK)

NODE_METRICS: Final = (
    *(AUDIT_RECORDS, AUDIT_UNANCHORED, AUDIT_DROPPED, AUTH_FAILURES, AUTH_THROTTLED, SIEM_PENDING, SIEM_LAG),
    MOUNT_ACCESSES,
    *(ALERTS, ALERT_NOTICES, ALERT_FAILING),
    *(INPUT_REJECTED, USERS, REMOTE_MOUNTS, GATEWAYS, *DATA_SERVER_METRICS),
    *(REGIONS_WITHOUT_USERS, PROFILE_MISMATCHES),
    *(JOB_OK, JOB_SUCCEEDED, SNAPSHOTS, TRASH_BYTES, TRASH_INODES, BACKUP_CREATED, SUSPENDED, DRILL_RPO, DRILL_RTO),
    *(CVE_VULNERABILITIES, CVE_SCAN_OK, CVE_SCANNED, CVE_DATA_MODIFIED),
    *(SECURITY_FAILED, SECURITY_ERRORS, SECURITY_OK, SECURITY_AUDITED),
    *(RECOVERY_RETAINED, RECOVERY_RELEASED),
    *(BUCKET_CHECKPOINT, DATABASE_UP, DATABASE_COMMITS, DATABASE_WRITTEN, DATABASE_STANDBYS, LOCATED_READ),
    *(SQL_QUERIES, SQL_SUSPICIOUS, CATALOG_BUILDS, CATALOG_SIZE, CATALOG_BUILD_SECONDS),
    *(ANOMALY_OBSERVED, ANOMALY_EXPECTED, ANOMALY_LIMIT),
    *(BALANCE_ACTIONS, BALANCE_BUSIEST_GROUP, BALANCE_IMBALANCE, BALANCE_UNRELIEVED),
    *(SEGMENT_DATA_BYTES, ENCRYPTED, KEY_ROTATED),
    *(SLO_ALERTS, SLO_TARGET, SLO_ACHIEVED, SLO_BUDGET_SPENT, SLO_BURN_RATE, SLO_DOWNTIME, SLO_COVERAGE),
    *(QUOTA_USED_BYTES, QUOTA_LIMIT_BYTES, QUOTA_USED_INODES, QUOTA_LIMIT_INODES),
    *(GROUP_UP, GROUP_PARTITIONS, GROUP_REQUESTS, GROUP_INODES, GROUP_USED),
    *(CLOCK_JUMP, UNKNOWN_SHARDS),
    *(RETENTION_SEALED_FILES, RETENTION_HOLDS, TIER_MISSING, RETENTION_CLOCK_LAG, COMPLIANCE_ENABLED, COMPLIANCE_UNMET),
    *(BUILD_INFO, VOLUME_INFO, CLUSTER_VERSION, CLUSTER_VERSION_SUPPORTED, FILE_LOCKS, SCRAPE_SECONDS, VOLUME_GRANTED),
    *(VOLUME_SIZE, VOLUME_AVAILABLE, VOLUME_USED, VOLUME_STORED, VOLUME_INLINE, VOLUME_INODES, METADATA_FREE),
    LOG_RESERVE,
    *(BRICK_SIZE, BRICK_FREE, BRICK_ONLINE, BRICK_FAULTS, BRICK_LATENCY, BRICKS, BRICKS_STANDING),
    *(BUCKET_REQUESTS, BUCKET_READ, BUCKET_WRITTEN, BUCKET_CACHE_HITS, BUCKET_CACHE_MISSES, BUCKET_CACHE_SIZE),
    *(SEGMENTS_WRITTEN, SEGMENT_WRITTEN, SHARDS_FAILED, SEGMENT_FALLBACKS, SEGMENT_READS, SEGMENT_READ, DIRECT_READ),
    *(
        SEGMENT_COMPUTED,
        ENCODING_SECONDS,
        DECODING_SECONDS,
        SHARDS_DAMAGED,
        SHARDS_MISSING,
        HEDGES,
        HEDGES_WON,
        SHARDS_REBUILT,
        SHARD_REBUILT,
    ),
    *(HEALING, SEGMENTS_SURVEYED, SEGMENTS_DEGRADED, SEGMENTS_ZERO_MARGIN, SEGMENTS_LOST, SEGMENTS_AT_FALLBACK),
    *(SEGMENTS_CONCENTRATED, SEGMENTS_DAMAGED, SHARDS_HOMELESS, HEALING_LEFT, SHARDS_MENDED, SHARDS_RESYNCED),
    *(SHARDS_DELEGATED, DISKS_LIMITED, BRICK_INDEX_COMPLETE),
    *(SCRUB_RUNNING, SCRUB_VERIFIED, SCRUB_LEFT, SCRUB_DAMAGED, SCRUB_FINISHED, SCRUB_MARGIN),
    *(BACKGROUND_BYTES, BACKGROUND_OPERATIONS, CONVERSIONS, ORPHANS, ORPHANS_REAPED, GARBAGE_SEGMENTS),
    *(GARBAGE_STRAYS, SMALL_SEGMENTS, REPACKED_SEGMENTS, REPACKED, MIGRATION_LEFT, MIGRATED),
    *(DEFRAGMENT_WAITING, DEFRAGMENTED_EXTENTS, DEFRAGMENTED),
    *(RAFT_ROLE, RAFT_TERM, RAFT_HAS_LEADER, RAFT_LEADERLESS, RAFT_VOTERS, RAFT_LAST, RAFT_COMMITTED, RAFT_APPLIED),
    *(RAFT_DURABLE, RAFT_LAG, NODE_HEARD, WAL_SIZE, WAL_RECORDS, WAL_SYNCS, WAL_SYNC_SECONDS, WAL_BARRIERS),
    *(STORE_PENDING_ROWS, STORE_PENDING, STORE_CACHED_ROWS, STORE_CACHED, STORE_READS, STORE_FLUSHES, STORE_FLUSHED),
    *(
        GEO_LAG,
        GEO_LAG_BYTES,
        GEO_LAG_COMMANDS,
        GEO_ARRIVED,
        GEO_IN_TIME,
        GEO_IN_TIME_SHARE,
        GEO_HEARD,
        GEO_OUT_OF_SYNC,
    ),
    *(
        MOUNTS,
        MOUNTS_EXCLUSIVE,
        LEASES,
        LEASE_RECALLS,
        FRESH_READS,
        FINDING,
        FINDINGS,
        FINDINGS_MUTED,
        TRACE_SPANS,
        TRACE_FAILURES,
        TASK_FAILURES,
    ),
)
