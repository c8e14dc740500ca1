"""The metrics of a node: what its services count anyway, under public names."""

from typing import Final

from dwd.model.limits import NODES_MAX
from dwd.model.region import REGIONS_MAX
from dwd.wire.health import CODES, SEVERITIES
from dwd.wire.metric import Label, counter, gauge, histogram

BRICKS_MAX: Final = 512  # that have series of their own; dwfs_bricks counts all
_BRICK: Final = Label("brick", most=BRICKS_MAX)
_NODE: Final = Label("node", most=NODES_MAX)

# ---- what it is ----

BUILD_INFO: Final = gauge("dwfs_build_info", "1; the label says which version runs.", Label("version"))
VOLUME_INFO: Final = gauge(
    "dwfs_volume_info", "1; the labels say which volume, and its protection.", Label("volume"), Label("protection")
)
SCRAPE_SECONDS: Final = gauge("dwfs_scrape_duration_seconds", "How long the page before this one took to be made.")

# ---- capacity ----

VOLUME_SIZE: Final = gauge("dwfs_volume_size_bytes", "Room for file data at the volume's protection, used and free.")
VOLUME_AVAILABLE: Final = gauge("dwfs_volume_available_bytes", "Bytes of file data that can still be stored.")
VOLUME_USED: Final = gauge("dwfs_volume_used_bytes", "Bytes of file data.")
VOLUME_STORED: Final = gauge("dwfs_volume_stored_bytes", "Bytes of segments, with what is overwritten in them.")
VOLUME_INLINE: Final = gauge("dwfs_volume_inline_bytes", "Bytes of small files and writes that are in the state store.")
VOLUME_INODES: Final = gauge("dwfs_volume_inodes", "Files, directories and links.")
METADATA_FREE: Final = gauge("dwfs_metadata_free_bytes", "Room on the device of the data folder.")

# ---- bricks ----

BRICK_SIZE: Final = gauge("dwfs_brick_size_bytes", "Room of the brick's device, used and free.", _BRICK)
BRICK_FREE: Final = gauge("dwfs_brick_free_bytes", "Room on the brick's device.", _BRICK)
BRICK_ONLINE: Final = gauge("dwfs_brick_online", "1: nothing speaks against the brick; 0: see dwd brick ls.", _BRICK)
BRICK_FAULTS: Final = counter(
    "dwfs_brick_faults_total", "Operations on the brick that failed or took too long.", _BRICK
)
BRICK_LATENCY: Final = gauge(
    "dwfs_brick_latency_seconds", "How long operations on the brick take of late, as this node sees it.", _BRICK
)
BRICK_STATES: Final = ("online", "suspected", "missing", "faulted", "other-volume")
BRICK_STANDINGS: Final = ("active", "draining", "ejected")
BRICKS: Final = gauge("dwfs_bricks", "Bricks by how they are.", Label("state", BRICK_STATES))
BRICKS_STANDING: Final = gauge(
    "dwfs_bricks_standing", "Bricks by what was made of them.", Label("standing", BRICK_STANDINGS)
)

# ---- segments: writing, reading, erasure code ----

SEGMENTS_WRITTEN: Final = counter("dwfs_segments_written_total", "Segments written for files.")
SEGMENT_WRITTEN: Final = counter("dwfs_segment_written_bytes_total", "Bytes of file data in them.")
SHARDS_FAILED: Final = counter("dwfs_shards_failed_total", "Shards that could not be written; the others were.")
SEGMENT_FALLBACKS: Final = counter("dwfs_segment_fallbacks_total", "Segments written at less than was wanted.")
SEGMENT_READS: Final = counter("dwfs_segment_reads_total", "Ranges of segments that were read.")
SEGMENT_READ: Final = counter("dwfs_segment_read_bytes_total", "Bytes in them.")
SEGMENT_COMPUTED: Final = counter("dwfs_segment_reconstructions_total", "Ranges computed from other shards.")
ENCODING_SECONDS: Final = counter(
    "dwfs_segment_encoding_seconds_total", "Time of threads that made shards of segments: parity and checksums."
)
DECODING_SECONDS: Final = counter(
    "dwfs_segment_decoding_seconds_total", "Time of threads that computed what a brick could not give."
)
SHARDS_DAMAGED: Final = counter("dwfs_shards_damaged_total", "Shards that failed a check when they were read.")
SHARDS_MISSING: Final = counter("dwfs_shards_missing_total", "Shards that were not on their brick when asked for.")
HEDGES: Final = counter("dwfs_segment_hedges_total", "Ranges computed because their shard was long in coming.")
HEDGES_WON: Final = counter("dwfs_segment_hedges_won_total", "Those that were computed before their shard came.")
SHARDS_REBUILT: Final = counter("dwfs_shards_rebuilt_total", "Shards written anew in the place of others.")
SHARD_REBUILT: Final = counter("dwfs_shard_rebuilt_bytes_total", "Bytes in them.")

# ---- repair, scrub and other background work ----

HEALING_STATES: Final = ("whole", "healing", "waiting")
HEALING: Final = gauge(
    "dwfs_healing_state", "1 for how it is; only the node that leads knows.", Label("state", HEALING_STATES)
)
SEGMENTS_SURVEYED: Final = gauge("dwfs_segments_surveyed", "Segments that the last round of healing looked at.")
SEGMENTS_DEGRADED: Final = gauge("dwfs_segments_degraded", "Segments with fewer shards than they are to have.")
SEGMENTS_ZERO_MARGIN: Final = gauge("dwfs_segments_zero_margin", "Those of them that the next loss takes.")
SEGMENTS_LOST: Final = gauge("dwfs_segments_lost", "Segments that cannot be read.")
SEGMENTS_AT_FALLBACK: Final = gauge("dwfs_segments_at_fallback", "Segments at a weaker mode than is wanted.")
SEGMENTS_DAMAGED: Final = gauge("dwfs_segments_damaged", "Segments with damaged shards that are not mended yet.")
SHARDS_HOMELESS: Final = gauge("dwfs_shards_homeless", "Shards that are to be rebuilt and for which there is no brick.")
HEALING_LEFT: Final = gauge("dwfs_healing_left_bytes", "Bytes that healing has still to write.")
SHARDS_MENDED: Final = counter("dwfs_shards_mended_total", "Damaged shards that were written anew in their place.")
SHARDS_RESYNCED: Final = counter("dwfs_shards_resynced_total", "Shards found again on bricks that came back.")
SCRUB_RUNNING: Final = gauge("dwfs_scrub_running", "1 while a pass is under way.")
SCRUB_VERIFIED: Final = gauge("dwfs_scrub_verified_bytes", "Bytes that this pass, or the last one, has read.")
SCRUB_LEFT: Final = gauge("dwfs_scrub_left_bytes", "Bytes that it has still to read.")
SCRUB_DAMAGED: Final = gauge("dwfs_scrub_damaged_shards", "Damaged shards that it has found.")
SCRUB_FINISHED: Final = gauge("dwfs_scrub_finish_timestamp_seconds", "When the last pass ended; 0: none has.")
SCRUB_MARGIN: Final = gauge("dwfs_scrub_margin_seconds", "How far ahead of its deadline the pass is; below 0: late.")
BACKGROUND_BYTES: Final = counter("dwfs_background_bytes_total", "Bytes of shards that background work has moved.")
BACKGROUND_OPERATIONS: Final = counter("dwfs_background_operations_total", "Shards that it has read or written.")
CONVERSION_STATES: Final = ("running", "paused")
CONVERSIONS: Final = gauge("dwfs_conversions", "Trees on their way to another mode.", Label("state", CONVERSION_STATES))
ORPHANS: Final = gauge("dwfs_orphans", "Files without a name that somebody may still have open.")
ORPHANS_REAPED: Final = counter("dwfs_orphans_reaped_total", "Such files that were deleted.")
GARBAGE_SEGMENTS: Final = counter("dwfs_garbage_segments_total", "Dead segments that were removed.")
GARBAGE_STRAYS: Final = counter("dwfs_garbage_strays_total", "Shards without a record that were removed.")
REPACKED_SEGMENTS: Final = counter("dwfs_repacked_segments_total", "Segments written by compaction.")
REPACKED: Final = counter("dwfs_repacked_bytes_total", "Bytes moved by compaction.")

# ---- the log, the group and the state store ----

RAFT_ROLES: Final = ("follower", "pre-candidate", "candidate", "leader")
RAFT_ROLE: Final = gauge("dwfs_raft_role", "1 for the part that this node has.", Label("role", RAFT_ROLES))
RAFT_TERM: Final = gauge("dwfs_raft_term", "The latest term that this node knows.")
RAFT_HAS_LEADER: Final = gauge("dwfs_raft_has_leader", "1 while this node knows who leads.")
RAFT_LEADERLESS: Final = gauge("dwfs_raft_leaderless_seconds", "How long no leader's word has come; 0 where it leads.")
RAFT_VOTERS: Final = gauge("dwfs_raft_voters", "Nodes whose vote counts.")
RAFT_LAST: Final = gauge("dwfs_raft_last_index", "The last entry of this node's log.")
RAFT_COMMITTED: Final = gauge("dwfs_raft_committed_index", "The last entry that counts, as far as this node knows.")
RAFT_APPLIED: Final = gauge("dwfs_raft_applied_index", "The last entry that is in this node's state.")
RAFT_DURABLE: Final = gauge("dwfs_raft_durable_index", "The last entry that is in its state store's file.")
RAFT_LAG: Final = gauge("dwfs_raft_follower_lag_entries", "Entries that a node lacks, as the leader knows.", _NODE)
NODE_HEARD: Final = gauge("dwfs_node_connected", "1 while this node has a link to the other.", _NODE)
WAL_SIZE: Final = gauge("dwfs_wal_size_bytes", "Bytes of the log's files.")
WAL_RECORDS: Final = counter("dwfs_wal_records_total", "The number of the last record of the log.")
WAL_SYNCS: Final = counter("dwfs_wal_syncs_total", "Syncs of the log.")
WAL_SYNC_SECONDS: Final = histogram("dwfs_wal_sync_duration_seconds", "How long the disk of the log took to sync it.")
WAL_BARRIERS: Final = counter("dwfs_wal_barriers_total", "Calls that waited for one, such as fsync.")
STORE_PENDING_ROWS: Final = gauge("dwfs_store_pending_rows", "Rows that are not in the state store's file yet.")
STORE_PENDING: Final = gauge("dwfs_store_pending_bytes", "Bytes in them.")
STORE_CACHED_ROWS: Final = gauge("dwfs_store_cached_rows", "Rows of the file that are in memory, too.")
STORE_CACHED: Final = gauge("dwfs_store_cached_bytes", "Bytes in them.")
STORE_READS: Final = counter("dwfs_store_file_reads_total", "Rows looked for in the file: memory did not have them.")
STORE_FLUSHES: Final = counter("dwfs_store_flushes_total", "Batches written to the file.")
STORE_FLUSHED: Final = counter("dwfs_store_flushed_rows_total", "Rows in them.")

# ---- other regions; only the node that leads knows ----

_REGION: Final = Label("region", most=REGIONS_MAX)
GEO_LAG: Final = gauge("dwfs_geo_lag_seconds", "For how long something has not crossed yet; 0: nothing waits.", _REGION)
GEO_LAG_BYTES: Final = gauge("dwfs_geo_lag_bytes", "Bytes of file data that have not crossed yet.", _REGION)
GEO_LAG_COMMANDS: Final = gauge("dwfs_geo_lag_commands", "Changes that have not crossed yet.", _REGION)
GEO_ARRIVED: Final = counter("dwfs_geo_arrived_total", "Changes that came from the region.", _REGION)
GEO_IN_TIME: Final = counter("dwfs_geo_arrived_in_time_total", "Those of them within region_lag_target_s.", _REGION)
GEO_IN_TIME_SHARE: Final = gauge(
    "dwfs_geo_in_time_ratio", "Their share, since this node began to follow the region; 1 while none has come.", _REGION
)
GEO_HEARD: Final = gauge("dwfs_geo_region_heard", "1: the region answers; 0: see dwd region ls.", _REGION)

# ---- mounts, as the node sees them ----

MOUNT_STATES: Final = ("connected", "away")
MOUNTS: Final = gauge("dwfs_mounts", "Mounts of this node; away: they may come back.", Label("state", MOUNT_STATES))
MOUNTS_EXCLUSIVE: Final = gauge("dwfs_mounts_exclusive", "Mounts with the lease to cache and to hold back.")
LEASE_RECALLS: Final = counter(
    "dwfs_lease_recalls_total", "Times that a mount's lease was taken back, for others came."
)
FRESH_READS: Final = counter(
    "dwfs_fresh_reads_total",
    "Reads of the namespace that may miss nothing, in a cluster: answered by the leader's lease, or after asking.",
    Label("by", ("lease", "asked")),
)

# ---- findings ----

FINDING: Final = gauge(
    "dwfs_finding",
    "Things that a code of dwd health stands for now; 0 while it is muted.",
    Label("code", tuple(CODES)),
)
FINDINGS: Final = gauge(
    "dwfs_findings", "Codes that apply now and are not muted, by severity.", Label("severity", SEVERITIES)
)
FINDINGS_MUTED: Final = gauge("dwfs_findings_muted", "Codes that apply now and are muted.")

# ---- traces ----

TRACE_FATES: Final = ("exported", "dropped")
TRACE_SPANS: Final = counter(
    "dwfs_trace_spans_total",
    "Spans of this node and its mounts: given to the collector, or dropped for there was no room.",
    Label("fate", TRACE_FATES),
)
TRACE_FAILURES: Final = counter(
    "dwfs_trace_export_failures_total", "Times that the collector did not take what it was given."
)

NODE_METRICS: Final = (
    *(BUILD_INFO, VOLUME_INFO, SCRAPE_SECONDS),
    *(VOLUME_SIZE, VOLUME_AVAILABLE, VOLUME_USED, VOLUME_STORED, VOLUME_INLINE, VOLUME_INODES, METADATA_FREE),
    *(BRICK_SIZE, BRICK_FREE, BRICK_ONLINE, BRICK_FAULTS, BRICK_LATENCY, BRICKS, BRICKS_STANDING),
    *(SEGMENTS_WRITTEN, SEGMENT_WRITTEN, SHARDS_FAILED, SEGMENT_FALLBACKS, SEGMENT_READS, SEGMENT_READ),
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
    *(SEGMENTS_DAMAGED, SHARDS_HOMELESS, HEALING_LEFT, SHARDS_MENDED, SHARDS_RESYNCED),
    *(SCRUB_RUNNING, SCRUB_VERIFIED, SCRUB_LEFT, SCRUB_DAMAGED, SCRUB_FINISHED, SCRUB_MARGIN),
    *(BACKGROUND_BYTES, BACKGROUND_OPERATIONS, CONVERSIONS, ORPHANS, ORPHANS_REAPED, GARBAGE_SEGMENTS),
    *(GARBAGE_STRAYS, REPACKED_SEGMENTS, REPACKED),
    *(RAFT_ROLE, RAFT_TERM, RAFT_HAS_LEADER, RAFT_LEADERLESS, RAFT_VOTERS, RAFT_LAST, RAFT_COMMITTED, RAFT_APPLIED),
    *(RAFT_DURABLE, RAFT_LAG, NODE_HEARD, WAL_SIZE, WAL_RECORDS, WAL_SYNCS, WAL_SYNC_SECONDS, WAL_BARRIERS),
    *(STORE_PENDING_ROWS, STORE_PENDING, STORE_CACHED_ROWS, STORE_CACHED, STORE_READS, STORE_FLUSHES, STORE_FLUSHED),
    *(GEO_LAG, GEO_LAG_BYTES, GEO_LAG_COMMANDS, GEO_ARRIVED, GEO_IN_TIME, GEO_IN_TIME_SHARE, GEO_HEARD),
    *(
        MOUNTS,
        MOUNTS_EXCLUSIVE,
        LEASE_RECALLS,
        FRESH_READS,
        FINDING,
        FINDINGS,
        FINDINGS_MUTED,
        TRACE_SPANS,
        TRACE_FAILURES,
    ),
)
