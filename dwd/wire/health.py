"""The registry of health codes, each with its severity, summary and remedy.

Codes are public and never change meaning, because scripts, alerts and mutes refer to them. To add one, define it here,
list it in CODES and run scripts/reference. CODES lists causes before their effects, so
that an operator sees a missing disk before the problems it leads to.
"""

from enum import StrEnum
from types import MappingProxyType
from typing import Final

import attrs

from dwd.model.cluster_version import BASELINE, features_after


class Severity(StrEnum):
    """The severity of a health code."""

    INFO = "info"  # no action is needed
    WARNING = "warning"  # everything works, but action is needed
    ERROR = "error"  # something is not working


@attrs.frozen
class HealthCode:
    """One kind of health problem."""

    name: str
    severity: Severity
    summary: str
    remedy: str


@attrs.frozen
class Symptom:
    """A current occurrence of a health code, with its subject, description and number of affected items."""

    code: HealthCode
    subject: str
    text: str
    count: int = 1
    unnamed: str = ""  # the text without file names, for the log; empty if the text has none


def _code(name: str, severity: Severity, summary: str, remedy: str) -> HealthCode:
    return HealthCode(f"DWFS_{name}", severity, summary, remedy)


NO_LEADER: Final = _code(
    "NO_LEADER", Severity.ERROR, "the cluster has no leader: changes are blocked",
    "Bring the offline nodes back; `dwd node ls` lists them.",
)  # fmt: skip
NODE_REMOVED: Final = _code(
    "NODE_REMOVED", Severity.ERROR, "this node was removed from its cluster",
    "This node no longer serves the volume. To rejoin, run `dwd join` with an empty data directory.",
)  # fmt: skip
NODE_RECOVERING: Final = _code(
    "NODE_RECOVERING", Severity.WARNING, "a node has lost part of its log and cannot vote until it recovers",
    "Check the node's disk. If there is a leader, the node recovers from it automatically. If there is no leader "
    "because a majority of voters report this, restore `wal` and `store` on one of them to their state before "
    "the damage.",
)  # fmt: skip
NODE_UNREACHABLE: Final = _code(
    "NODE_UNREACHABLE", Severity.WARNING, "another node is unreachable",
    "Check that the node is running (`dwd status` on that node) and reachable over the network.",
)  # fmt: skip
REPLICAS_DIFFER: Final = _code(
    "REPLICAS_DIFFER", Severity.ERROR, "a node's metadata has diverged from the other replicas",
    "The cause is a bug or faulty memory. Keep the node's log, test its memory, then remove the node and join it "
    "again.",
)  # fmt: skip
SNAPSHOT_FAILED: Final = _code(
    "SNAPSHOT_FAILED", Severity.WARNING, "a metadata snapshot failed, so the log keeps growing",
    "Check the disk that holds the data directory. The snapshot is retried automatically.",
)  # fmt: skip
CLOCK_SKEW: Final = _code(
    "CLOCK_SKEW", Severity.WARNING, "this node's clock differs from the leader's",
    "Synchronize the clocks of all nodes with NTP.",
)  # fmt: skip
CLOCK_JUMPED: Final = _code(
    "CLOCK_JUMPED", Severity.WARNING, "the system clock has jumped, or the volume was stopped for over 30 days",
    "Check the date on this node, and synchronize it with NTP. If the date is right, this clears after an hour.",
)  # fmt: skip
NODE_CLONED: Final = _code(
    "NODE_CLONED", Severity.ERROR, "two daemons are running with the identity of one node",
    "Stop the copy, which the cluster refuses. To add its host, run `dwd join` there with an empty data directory.",
)  # fmt: skip
HISTORY_FORKED: Final = _code(
    "HISTORY_FORKED", Severity.ERROR, "most nodes have continued from old copies; they and a newer node stay apart",
    "To keep the newer data, copy off what was written since the restore, stop all nodes, and put the current copies "
    "back, or run `dwd recover --force-new-cluster` on the node that was not restored, with `--brick` for the "
    "disks of the others; `--dry-run` lists the files that would be damaged. To give that data up, run "
    "`dwd node remove --force` for that node.",
)  # fmt: skip
REGION_FORKED: Final = _code(
    "REGION_FORKED", Severity.ERROR, "an old or second copy of a region is running, and is refused",
    "Copy off what was written to the copy, and stop it. If the original still exists, run that. Otherwise, in another "
    "region, run `dwd region promote` if it was a primary and `dwd region remove --force`, and add it again empty.",
)  # fmt: skip
UNKNOWN_SHARDS: Final = _code(
    "UNKNOWN_SHARDS", Severity.WARNING, "bricks hold data that the metadata does not know; it is being kept",
    "If files are missing, the metadata is an old copy: stop the daemon and put the newest copy back. Otherwise run "
    "`dwd brick purge` to free the space.",
)  # fmt: skip
ROTATION_WAITS: Final = _code(
    "ROTATION_WAITS", Severity.WARNING, "the CA rotation is waiting for a node",
    "Bring the node back, or remove it with `dwd node remove`; `dwd ca status` shows the progress.",
)  # fmt: skip
REGION_AWAY: Final = _code(
    "REGION_AWAY", Severity.WARNING, "another region is unreachable",
    "Check that its nodes are running and reachable; `dwd region ls` shows the cause. If the region is lost, run "
    "`dwd region promote`.",
)  # fmt: skip
REGION_REMOVED: Final = _code(
    "REGION_REMOVED", Severity.ERROR, "this region appears to have been removed from its group",
    "Confirm with `dwd region ls` in another region. If it was removed, run `dwd region promote` here, then `dwd "
    "region remove --force` for each other region.",
)  # fmt: skip
REGION_LAGS: Final = _code(
    "REGION_LAGS", Severity.WARNING, "replication between regions is lagging",
    "`dwd region ls` shows the lag. Check the network link and the free space in the receiving region.",
)  # fmt: skip
REGION_OUT_OF_SYNC: Final = _code(
    "REGION_OUT_OF_SYNC", Severity.WARNING, "acknowledged file data exists only in the primary region",
    "Bring both data regions and the witness online; `dwd region ls` shows the lag. Until the region has caught up, "
    "there is no automatic failover, and a forced promotion loses that data.",
)  # fmt: skip
REGION_DIFFERS: Final = _code(
    "REGION_DIFFERS", Severity.WARNING, "this region differs from a primary despite applying the same changes",
    "`dwd region status` lists the paths. Data with a single primary region is resynced automatically; for the "
    "rest, run `dwd region sync`.",
)  # fmt: skip
REGION_UNSHIPPED: Final = _code(
    "REGION_UNSHIPPED", Severity.WARNING, "this node holds files that a new primary never received or that differed",
    "`dwd conflict ls` lists them; they are under `unshipped` in the data directory. Copy back what you need, "
    "then resolve the conflict.",
)  # fmt: skip
BYTES_MISSING: Final = _code(
    "BYTES_MISSING", Severity.ERROR, "some file data has not been replicated from another region and cannot be read",
    "No action is needed while this region catches up. If the source region is lost, `dwd fsck` lists the files; "
    "rewrite them.",
)  # fmt: skip
METADATA_MIRRORS: Final = _code(
    "METADATA_MIRRORS", Severity.WARNING, "metadata mirrors (copies of the log and state store) are missing",
    "Free up space on the listed bricks, or add a brick on another device.",
)  # fmt: skip
BUCKET_UNAVAILABLE: Final = _code(
    "BUCKET_UNAVAILABLE", Severity.ERROR, "requests to the volume's bucket are failing",
    "Check the object store, the network, and the daemon's AWS endpoint and credentials. The volume resumes "
    "automatically.",
)  # fmt: skip
BUCKET_ARCHIVED: Final = _code(
    "BUCKET_ARCHIVED", Severity.ERROR, "the object store has archived file data, which cannot be read",
    "Exempt the volume's prefix from archiving. Restore the objects, and copy each onto itself in a storage class "
    "that can be read at once.",
)  # fmt: skip
BUCKET_UNPROTECTED: Final = _code(
    "BUCKET_UNPROTECTED", Severity.WARNING, "the object store does not enforce conditional writes",
    "Upgrade the object store and restart the daemon. Otherwise mute this code, and stop every daemon of the volume "
    "before you run `dwd recover`.",
)  # fmt: skip
BACKUP_ARCHIVED: Final = _code(
    "BACKUP_ARCHIVED", Severity.WARNING, "the latest backup in a target depends on archived objects",
    "Exempt the target from archiving and run `dwd backup create --full`, or plan for the time that the object store "
    "needs to restore them.",
)  # fmt: skip
BACKUP_INCOMPLETE: Final = _code(
    "BACKUP_INCOMPLETE", Severity.WARNING, "the latest backup lacks data that the volume could not read",
    "Bring missing bricks back, or restore or delete the files that `dwd fsck` lists. Then run `dwd backup create`.",
)  # fmt: skip
SETTINGS_SUSPENDED: Final = _code(
    "SETTINGS_SUSPENDED", Severity.WARNING, "users, schedules, alert receivers or audit sinks are suspended",
    "Review them with `dwd suspended ls`, then run `dwd suspended resume` or `dwd suspended rm`.",
)  # fmt: skip
BRICK_MISSING: Final = _code(
    "BRICK_MISSING", Severity.WARNING, "a brick is missing",
    "Mount its disk or start its node. If it is lost, run `dwd brick replace ID DIR`.",
)  # fmt: skip
BRICK_FAULTED: Final = _code(
    "BRICK_FAULTED", Severity.WARNING, "a brick is not responding",
    "Check its disk and its node. If it has failed, run `dwd brick replace ID DIR`.",
)  # fmt: skip
BRICK_SUSPECTED: Final = _code(
    "BRICK_SUSPECTED", Severity.WARNING, "a brick is returning errors or is much slower than the others",
    "Check its disk (SMART, kernel log). `dwd brick drain ID` moves its data off while it still works.",
)  # fmt: skip
BRICK_FOREIGN: Final = _code(
    "BRICK_FOREIGN", Severity.WARNING, "a brick's path holds a different brick",
    "Mount each disk at its own brick's path; `dwd brick ls` shows which brick is at each path.",
)  # fmt: skip
BRICK_EJECTED: Final = _code(
    "BRICK_EJECTED", Severity.WARNING, "a brick was ejected and its data is being moved to other bricks",
    "Run `dwd brick replace ID DIR`, or `dwd brick drain ID --cancel` if its disk is healthy.",
)  # fmt: skip
BRICKS_FULL: Final = _code(
    "BRICKS_FULL", Severity.WARNING, "bricks are full, so new data gets a narrower protection mode",
    "Delete files, or add capacity with `dwd brick add DIR`.",
)  # fmt: skip
PROTECTION_FALLBACK: Final = _code(
    "PROTECTION_FALLBACK", Severity.WARNING, "new data is written with weaker protection than configured",
    "Bring bricks back online, or add one with `dwd brick add DIR`.",
)  # fmt: skip
FEW_DOMAINS: Final = _code(
    "FEW_DOMAINS", Severity.WARNING, "too few failure domains to survive the loss of a node, rack or region",
    "Add nodes in more failure domains (`dwd token create`), or lower `availability` in dwd.toml.",
)  # fmt: skip
SETTING_UNMET: Final = _code(
    "SETTING_UNMET", Severity.WARNING, "the configured protection differs from the one the volume was created with",
    "Convert the files with `dwd protect / MODE`, then set `protection` in dwd.toml to the volume's original "
    "mode.",
)  # fmt: skip
SINGLE_COPY: Final = _code(
    "SINGLE_COPY", Severity.WARNING, "only one node or region is left to store file data",
    "Bring back, resume or add a second node or region that is not a witness; see `dwd node ls` and `dwd region ls`.",
)  # fmt: skip
SCAN_INCOMPLETE: Final = _code(
    "SCAN_INCOMPLETE", Severity.WARNING, "the data has not been checked yet, so its redundancy is unknown",
    "Wait for the scan before you stop a node or remove a disk; `dwd health detail` shows its progress or obstacle.",
)  # fmt: skip
SEGMENTS_LOST: Final = _code(
    "SEGMENTS_LOST", Severity.ERROR, "some file data is unreadable",
    "Bring the missing bricks back online; `dwd fsck` and `dwd what-if lose` list the affected files.",
)  # fmt: skip
ZERO_MARGIN: Final = _code(
    "ZERO_MARGIN", Severity.ERROR, "no redundancy left: one more brick failure will cause data loss",
    "Bring bricks back online immediately, or run `dwd brick replace ID DIR`; `dwd heal status` shows the repair.",
)  # fmt: skip
DEGRADED: Final = _code(
    "DEGRADED", Severity.WARNING, "some segments are missing shards and have reduced redundancy",
    "`dwd heal status` shows the progress, or what blocks the repair. Bring offline bricks back, or run `dwd brick "
    "replace ID DIR`.",
)  # fmt: skip
DAMAGED: Final = _code(
    "DAMAGED", Severity.WARNING, "damaged shards were found and are not yet repaired",
    "`dwd heal status` shows the progress, or why the repair fails. If the damage persists, check those disks.",
)  # fmt: skip
AT_FALLBACK: Final = _code(
    "AT_FALLBACK", Severity.WARNING, "some segments are stored with weaker protection than configured",
    "Bring bricks back online, or run `dwd brick add DIR`; the segments are then rewritten automatically.",
)  # fmt: skip
CONVERSION_WAITS: Final = _code(
    "CONVERSION_WAITS", Severity.WARNING, "a conversion to another protection mode is stalled",
    "Fix the reported cause; `dwd protect PATH --status` shows the progress.",
)  # fmt: skip
MIGRATION_STALLED: Final = _code(
    "MIGRATION_STALLED", Severity.WARNING, "data cannot be moved to or from the bucket",
    "Fix the reported cause; the migration then continues. `dwd heal status` shows the progress.",
)  # fmt: skip
VOLUME_FULL: Final = _code(
    "VOLUME_FULL", Severity.ERROR, "the volume is full",
    "Delete files, or add capacity with `dwd brick add DIR`.",
)  # fmt: skip
VOLUME_FILLS: Final = _code(
    "VOLUME_FILLS", Severity.WARNING, "the volume is nearly full or will fill up within days",
    "Delete files, or add capacity with `dwd brick add DIR`, before the volume fills up.",
)  # fmt: skip
ANOMALY: Final = _code(
    "ANOMALY", Severity.WARNING, "latency, errors, growth or deletes are far above their usual level",
    "See `dwd anomaly status`, and `dwfs top` for the responsible process.",
)  # fmt: skip
MASS_REWRITE: Final = _code(
    "MASS_REWRITE", Severity.WARNING, "far more files than usual are being rewritten",
    "If this is unexpected, stop the writer (`dwfs top`) and restore from the snapshot in `dwd anomaly status`.",
)  # fmt: skip
KEYS_DIFFER: Final = _code(
    "KEYS_DIFFER", Severity.WARNING, "the nodes have different root keys",
    "Finish the rotation: run `dwd key rotate` with the new key on each node that `dwd key status` shows without it.",
)  # fmt: skip
NO_SECOND_REGION: Final = _code(
    "NO_SECOND_REGION", Severity.WARNING, "the availability level promises a second region, but there is none",
    "Run `dwd region token create` here and `dwd region add` at another site, or lower `availability` in dwd.toml.",
)  # fmt: skip
QUOTA_FULL: Final = _code(
    "QUOTA_FULL", Severity.WARNING, "a directory has used 90% or more of its quota",
    "Delete files below it, or raise the limit with `dwd quota set`; `dwd quota ls` shows the usage.",
)  # fmt: skip
TRASH_PURGED_EARLY: Final = _code(
    "TRASH_PURGED_EARLY", Severity.WARNING, "in the last hour, the trash gave up files early because space was short",
    "Add a brick, or shorten the period with `dwd trash set`. `dwd trash ls` shows what can still be restored.",
)  # fmt: skip
SLO_FAST_BURN: Final = _code(
    "SLO_FAST_BURN", Severity.ERROR, "at the current rate, a 30-day error budget lasts less than five days",
    "Fix the cause that `dwd health detail` or `dwd slo report` shows. The finding ends within 30 minutes of recovery.",
)  # fmt: skip
SLO_SLOW_BURN: Final = _code(
    "SLO_SLOW_BURN", Severity.WARNING, "at the current rate, a 30-day error budget lasts less than 30 days",
    "`dwd slo report` lists the incidents. For latency, check for a slow brick with `dwd brick ls`.",
)  # fmt: skip
SLO_BUDGET_EXHAUSTED: Final = _code(
    "SLO_BUDGET_EXHAUSTED", Severity.ERROR, "a service level objective was missed over the last 30 days",
    "`dwd slo report` lists the incidents. Postpone risky changes, or change the objective with `dwd slo set`.",
)  # fmt: skip
SLO_BUDGET_LOW: Final = _code(
    "SLO_BUDGET_LOW", Severity.WARNING, "more than 75% of a 30-day error budget is spent",
    "`dwd slo status` shows what is left. Postpone maintenance that needs downtime.",
)  # fmt: skip
SLO_HISTORY_FAILING: Final = _code(
    "SLO_HISTORY_FAILING", Severity.WARNING, "the service level history cannot be saved",
    "Repair the disk that holds the data directory, or free up space on it. Unsaved time would count as downtime.",
)  # fmt: skip
COMPLIANCE_DRIFT: Final = _code(
    "COMPLIANCE_DRIFT", Severity.WARNING, "a requirement of an enabled compliance profile is not met",
    "Run `dwd compliance status`, which lists each problem with its remedy.",
)  # fmt: skip
COMPLIANCE_DISABLED: Final = _code(
    "COMPLIANCE_DISABLED", Severity.WARNING, "a compliance profile was disabled within the last hour",
    "See `dwd audit ls --action compliance`. If it was not intended, run `dwd compliance enable`.",
)  # fmt: skip
RETENTION_CLOCK_BEHIND: Final = _code(
    "RETENTION_CLOCK_BEHIND", Severity.WARNING, "files stay sealed past their date, because less time was measured",
    "Check the leader's system clock. After downtime no action is needed; `dwd retention show PATH` shows the expiry.",
)  # fmt: skip
DATABASE_UNAVAILABLE: Final = _code(
    "DATABASE_UNAVAILABLE", Severity.ERROR, "the PostgreSQL database that keeps the log does not commit: mounts wait",
    "Restore the database or the connection to it. The daemon then continues by itself.",
)  # fmt: skip
OWNER_NOT_LISTENING: Final = _code(
    "OWNER_NOT_LISTENING", Severity.WARNING, "the owner of a volume in PostgreSQL cannot serve other hosts",
    "Set `listen` in dwd.toml to a free address of this host and restart the daemon, or correct the database's error.",
)  # fmt: skip
STANDBY_UNAVAILABLE: Final = _code(
    "STANDBY_UNAVAILABLE", Severity.WARNING, "a standby or former owner of a volume in PostgreSQL cannot take over",
    "Repair that host and start its daemon, or add another standby. A lost host is forgotten after a day.",
)  # fmt: skip
METADATA_FULL: Final = _code(
    "METADATA_FULL", Severity.ERROR, "the data directory's device is full: new files and directories cannot be created",
    "Free up space on the device that holds the data directory. Service then resumes without a restart.",
)  # fmt: skip
REPAIR_LATE: Final = _code(
    "REPAIR_LATE", Severity.WARNING, "at its measured rate, the repair will not finish before its deadline",
    "Raise the limits or the deadline with `dwd heal set`, reduce the clients' load, or add bricks.",
)  # fmt: skip
SCRUB_LATE: Final = _code(
    "SCRUB_LATE", Severity.WARNING, "the scrub will not verify all data before its deadline",
    "Raise the background I/O limit (`dwd heal set`), or increase `scrub_days`.",
)  # fmt: skip
METRICS_UNSERVED: Final = _code(
    "METRICS_UNSERVED", Severity.INFO, "the metrics endpoint is not being served",
    "See the daemon's log for the cause, correct `metrics_listen` and restart the daemon.",
)  # fmt: skip
LOCKS_LOST: Final = _code(
    "LOCKS_LOST", Severity.WARNING, "a mount that holds file locks is not responding",
    "Its locks yield to other mounts, and its late writes are then refused. Check the mount's process and its node; "
    "`dwd lock ls` lists the locks.",
)  # fmt: skip
CHANGES_UNAPPLIED: Final = _code(
    "CHANGES_UNAPPLIED", Severity.WARNING, "a mount has kept changes that it could not apply",
    "They conflicted with those of another mount, or could not be stored at the time. Read `changes.txt` in each "
    "subdirectory of /lost+found.dwfs, copy the files that are needed, and remove the subdirectory.",
)  # fmt: skip
MOUNT_RESTARTED: Final = _code(
    "MOUNT_RESTARTED", Severity.WARNING, "a mount's worker has died within the last hour and was replaced",
    "Programs that were writing may have got EIO. The mount's log has the cause; for signal 9, check the kernel's log "
    "for a lack of memory.",
)  # fmt: skip
READS_RELAYED: Final = _code(
    "READS_RELAYED", Severity.INFO, "a mount cannot reach a node, so its own node relays that node's data",
    "For faster reads, let the mount's host connect to the address of every node that `dwd node ls` shows.",
)  # fmt: skip
JOURNAL_UNAVAILABLE: Final = _code(
    "JOURNAL_UNAVAILABLE", Severity.WARNING, "a mount cannot write its local journal",
    "Its changes and closes wait for the daemon, which is slower. The mount's log gives the cause. Free space on its "
    "host, mount again with `-o journal_dir=DIR`, or finalize a pending upgrade.",
)  # fmt: skip
JOURNAL_PENDING: Final = _code(
    "JOURNAL_PENDING", Severity.WARNING, "a host has changes of an earlier mount that are not applied",
    "The mount's log gives the cause. Correct it and mount again, or run `dwfs journal ls` on that host, and export "
    "and discard the journal.",
)  # fmt: skip
UPGRADE_PENDING: Final = _code(
    "UPGRADE_PENDING", Severity.INFO, "the upgrade is not finalized, so its new features are unavailable",
    "Once every node is upgraded and no rollback is needed, run `dwd upgrade finalize`. From version 1, it enables "
    f"{', '.join(features_after(BASELINE))}.",
)  # fmt: skip
UPGRADE_FAILED: Final = _code(
    "UPGRADE_FAILED", Severity.WARNING, "a rolling upgrade failed or was interrupted",
    "`dwd upgrade status` shows each node. Run `dwd upgrade start` again, or `dwd upgrade rollback`.",
)  # fmt: skip
DATA_ON_ONE_NODE: Final = _code(
    "DATA_ON_ONE_NODE", Severity.WARNING, "some data would be unreadable if one node stopped",
    "Keep all nodes running while the data is spread; `dwd heal status` shows the progress. If it stalls, add free "
    "space to the other nodes.",
)  # fmt: skip
SHARED_DEVICE: Final = _code(
    "SHARED_DEVICE", Severity.WARNING, "bricks on separate partitions or subvolumes share a disk and fail together",
    "Move them to other disks with `dwd brick replace ID DIR`, or add nodes. `dwd status` shows the real redundancy.",
)  # fmt: skip
REGION_CONFLICTS: Final = _code(
    "REGION_CONFLICTS", Severity.WARNING, "concurrent changes in different regions have left conflicts",
    "List them with `dwd conflict ls`, and resolve each with `dwd conflict resolve`.",
)  # fmt: skip
CHECKPOINT_FAILED: Final = _code(
    "CHECKPOINT_FAILED", Severity.WARNING, "the latest metadata checkpoint could not be written to the bricks",
    "Free up space on the bricks or repair them, then run `dwd schedule run checkpoint`.",
)  # fmt: skip
RECOVERY_INCOMPLETE: Final = _code(
    "RECOVERY_INCOMPLETE", Severity.WARNING, "space was short, so a metadata checkpoint refers to removed data",
    "The checkpoints are replaced automatically. If this persists, free up space on the bricks or add one with `dwd "
    "brick add DIR`.",
)  # fmt: skip
TASK_FAILING: Final = _code(
    "TASK_FAILING", Severity.WARNING, "a background task has failed at every attempt for five minutes",
    "Fix the cause that the finding and the daemon's log name. The task is retried automatically.",
)  # fmt: skip
BACKUP_FAILED: Final = _code(
    "BACKUP_FAILED", Severity.WARNING, "a scheduled backup or its verification failed, or the backup is too old",
    "`dwd schedule history NAME` shows the cause. Fix it, then run `dwd schedule run NAME`.",
)  # fmt: skip
DRILL_FAILED: Final = _code(
    "DRILL_FAILED", Severity.WARNING, "a scheduled recovery drill failed or missed its targets",
    "`dwd drill report` shows the failed step. Fix it, then run `dwd schedule run NAME`.",
)  # fmt: skip
VULNERABLE_PACKAGES: Final = _code(
    "VULNERABLE_PACKAGES", Severity.WARNING, "installed packages have known vulnerabilities",
    "`dwd cve report --environment` lists the fixed versions. Upgrade and run `dwd cve scan`, or accept the risk with "
    "`dwd cve ignore`.",
)  # fmt: skip
CVE_SCAN_INCOMPLETE: Final = _code(
    "CVE_SCAN_INCOMPLETE", Severity.WARNING, "the latest vulnerability scan is incomplete, or its data is stale",
    "`dwd cve status` shows the cause. Import current advisories with `dwd cve import`, then run `dwd cve scan`.",
)  # fmt: skip
SECURITY_AUDIT_FAILED: Final = _code(
    "SECURITY_AUDIT_FAILED", Severity.WARNING, "the latest security audit failed or is incomplete",
    "`dwd security report` shows the evidence and the remedies. Apply them, then run `dwd security audit`.",
)  # fmt: skip
JOB_FAILED: Final = _code(
    "JOB_FAILED", Severity.WARNING, "a scheduled job failed or is overdue",
    "`dwd schedule history NAME` shows the cause. Fix it, then run `dwd schedule run NAME`.",
)  # fmt: skip
CREDENTIAL_EXPIRING: Final = _code(
    "CREDENTIAL_EXPIRING", Severity.WARNING, "a user's last credential expires within 7 days",
    "Issue another with `dwd user credential add NAME` and give it to the user's clients, or run `dwd user rm NAME`.",
)  # fmt: skip
USERS_NOT_REPLICATED: Final = _code(
    "USERS_NOT_REPLICATED", Severity.WARNING, "a region may lack changes to users, including revocations",
    "Run `dwd user replication status`, which gives the cause for each region.",
)  # fmt: skip
REGION_LACKS_PROFILE: Final = _code(
    "REGION_LACKS_PROFILE", Severity.WARNING, "a region gets no data, because it lacks a compliance profile",
    "Run `dwd compliance enable PROFILE` in any region, or `dwd compliance disable PROFILE` in all of them.",
)  # fmt: skip
ALERTING_FAILING: Final = _code(
    "ALERTING_FAILING", Severity.WARNING, "an alert receiver cannot be notified, or the alert state cannot be saved",
    "Fix the reported cause, then run `dwd alert test`. Undelivered notices are retried automatically.",
)  # fmt: skip
AUDIT_GAP: Final = _code(
    "AUDIT_GAP", Severity.WARNING, "an audit log is missing or was altered",
    "Run `dwd audit verify` and find the cause. Then record it with `dwd audit acknowledge LOG --reason TEXT`.",
)  # fmt: skip
AUDIT_FAILING: Final = _code(
    "AUDIT_FAILING", Severity.WARNING, "the audit log cannot be written",
    "Repair the disk that holds the data directory, or free up space on it. Queued events are then written.",
)  # fmt: skip
AUDIT_DROPPED: Final = _code(
    "AUDIT_DROPPED", Severity.WARNING, "audit events were lost within the last hour, because a queue was full",
    "`dwd audit ls --action gap` shows when and how many. Check the daemon's log and the data directory's disk.",
)  # fmt: skip
ACCESS_DENIED: Final = _code(
    "ACCESS_DENIED", Severity.WARNING, "a mount was denied access to protected files within the last ten minutes",
    "`dwd audit ls --kind access --failed` names the user. If the access is legitimate, run `dwd compliance grant`.",
)  # fmt: skip
SIEM_LAGS: Final = _code(
    "SIEM_LAGS", Severity.WARNING, "a SIEM sink is more than a minute behind the audit log",
    "`dwd audit sink ls` shows the cause. Delivery resumes automatically once the receiver is reachable.",
)  # fmt: skip
BRUTE_FORCE: Final = _code(
    "BRUTE_FORCE", Severity.WARNING, "repeated failures to authenticate were throttled within the last hour",
    "`dwd audit failures` shows the sources. Correct the client's credential, or block its address in a firewall.",
)  # fmt: skip
SUSPICIOUS_SQL: Final = _code(
    "SUSPICIOUS_SQL", Severity.WARNING, "a query was denied or resembled SQL injection within the last hour",
    "`dwd audit ls --action sql` shows the query and its user. If it was not intended, revoke the user's credentials.",
)  # fmt: skip
PARTITION_HOT: Final = _code(
    "PARTITION_HOT", Severity.WARNING, "a metadata group is near its capacity, and no split can relieve it",
    "`dwd balance plan` shows the cause. Spread the work over more partitions, or reduce it.",
)  # fmt: skip
BALANCER_FAILING: Final = _code(
    "BALANCER_FAILING", Severity.WARNING, "the load balancer has failed three times in a row",
    "See `dwd balance history` and `dwd node ls`. The balancer tries again after the cool-down.",
)  # fmt: skip
CATALOG_FAILED: Final = _code(
    "CATALOG_FAILED", Severity.WARNING, "the tables for SQL queries could not be built",
    "Run `dwd usage --fresh`, which tries again and shows the cause.",
)  # fmt: skip
MASS_DELETION: Final = _code(
    "MASS_DELETION", Severity.WARNING, "a mount or gateway deleted unusually many entries within the last hour",
    "If it was not intended, stop the client and restore a snapshot. `dwd audit set` changes the threshold.",
)  # fmt: skip
PRIVILEGE_CHANGED: Final = _code(
    "PRIVILEGE_CHANGED", Severity.INFO, "privileges or audit settings were changed within the last hour",
    "Check that the change was intended; `dwd audit ls --kind admin` shows who made it.",
)  # fmt: skip
GROUP_UNAVAILABLE: Final = _code(
    "GROUP_UNAVAILABLE", Severity.ERROR, "a group has no leader: its partitions cannot be used",
    "`dwd partition ls` shows its nodes and the cause. Bring a majority of them back, and check their dwd.log.",
)  # fmt: skip
GROUP_DEGRADED: Final = _code(
    "GROUP_DEGRADED", Severity.WARNING, "a replica of a group is not running",
    "`dwd partition ls` shows the cause. The replica of an offline node is replaced if another node is available.",
)  # fmt: skip
PARTITIONS_EXHAUSTED: Final = _code(
    "PARTITIONS_EXHAUSTED", Severity.WARNING, "no further partitions can be created",
    "Remove partitions that are in the root group, or keep further data in existing partitions.",
)  # fmt: skip

CODES: Final = MappingProxyType(
    {
        code.name: code
        for code in (
            *(NO_LEADER, NODE_REMOVED, NODE_RECOVERING, NODE_UNREACHABLE, REPLICAS_DIFFER, SNAPSHOT_FAILED, CLOCK_SKEW),
            *(ROTATION_WAITS, REGION_AWAY, REGION_REMOVED, REGION_LAGS, REGION_DIFFERS, REGION_UNSHIPPED),
            REGION_OUT_OF_SYNC,
            *(REGION_CONFLICTS, BYTES_MISSING, BUCKET_UNAVAILABLE, BUCKET_ARCHIVED, BUCKET_UNPROTECTED),
            *(BRICK_MISSING, BRICK_FAULTED, BRICK_SUSPECTED, BRICK_FOREIGN, BRICK_EJECTED, METADATA_MIRRORS),
            *(BRICKS_FULL, PROTECTION_FALLBACK, SEGMENTS_LOST, ZERO_MARGIN, DEGRADED, DAMAGED, AT_FALLBACK),
            *(SINGLE_COPY, SCAN_INCOMPLETE),
            *(DATA_ON_ONE_NODE, FEW_DOMAINS, SHARED_DEVICE, SETTING_UNMET, MIGRATION_STALLED),
            *(
                CONVERSION_WAITS,
                VOLUME_FULL,
                VOLUME_FILLS,
                METADATA_FULL,
                QUOTA_FULL,
                NO_SECOND_REGION,
                REPAIR_LATE,
                SCRUB_LATE,
                METRICS_UNSERVED,
            ),
            *(GROUP_UNAVAILABLE, GROUP_DEGRADED, PARTITIONS_EXHAUSTED),
            *(KEYS_DIFFER, ANOMALY, MASS_REWRITE, TRASH_PURGED_EARLY),
            *(SUSPICIOUS_SQL, CATALOG_FAILED),
            *(PARTITION_HOT, BALANCER_FAILING),
            *(ALERTING_FAILING, USERS_NOT_REPLICATED, REGION_LACKS_PROFILE),
            *(BACKUP_ARCHIVED, BACKUP_INCOMPLETE, SETTINGS_SUSPENDED),
            *(RETENTION_CLOCK_BEHIND, COMPLIANCE_DRIFT, COMPLIANCE_DISABLED),
            *(VULNERABLE_PACKAGES, CVE_SCAN_INCOMPLETE, SECURITY_AUDIT_FAILED),
            *(LOCKS_LOST, UPGRADE_FAILED, UPGRADE_PENDING, CHECKPOINT_FAILED, BACKUP_FAILED, DRILL_FAILED, JOB_FAILED),
            *(RECOVERY_INCOMPLETE, NODE_CLONED, HISTORY_FORKED, REGION_FORKED, UNKNOWN_SHARDS, CLOCK_JUMPED),
            *(AUDIT_GAP, AUDIT_FAILING, AUDIT_DROPPED, SIEM_LAGS, BRUTE_FORCE, MASS_DELETION, PRIVILEGE_CHANGED),
            *(CREDENTIAL_EXPIRING, DATABASE_UNAVAILABLE, OWNER_NOT_LISTENING, STANDBY_UNAVAILABLE, CHANGES_UNAPPLIED),
            *(JOURNAL_UNAVAILABLE, JOURNAL_PENDING),
            MOUNT_RESTARTED,
            READS_RELAYED,
            *(SLO_FAST_BURN, SLO_SLOW_BURN, SLO_BUDGET_EXHAUSTED, SLO_BUDGET_LOW, SLO_HISTORY_FAILING),
            ACCESS_DENIED,
            TASK_FAILING,
        )
    }
)
SEVERITIES: Final = tuple(severity.value for severity in Severity)
