"""The first words of the commands of `dwd`, grouped by task as `dwd --help` lists them."""

from typing import Final

TASKS: Final = {
    "Run a node": {
        "serve": "run the daemon",
        "stop": "shut down the daemon",
        "config": "validate the settings",
        "volume": "show the volume's id and formats",
        "upgrade": "move to a new release without downtime",
        "version": "show the program's and the daemon's versions",
        "completion": "print a shell completion script",
    },
    "Monitor": {
        "status": "summarize the daemon, bricks, mounts and capacity",
        "health": "show problems and their remedies",
        "top": "show a live overview",
        "ui": "print a login URL for the web console",
        "alert": "manage alerts, their rules and their receivers",
        "slo": "track availability and the error budget",
        "metrics": "show metrics and export dashboards",
    },
    "Manage files and space": {
        "usage": "show the largest directories",
        "quota": "limit the size of directories",
        "sql": "query files, storage and the audit log",
        "lock": "list file locks",
    },
    "Manage disks and redundancy": {
        "brick": "add, drain, replace and remove bricks",
        "protect": "set the protection mode of a path",
        "where": "show where a path's data is stored",
        "what-if": "show the effect of losing bricks or nodes",
        "heal": "follow and limit repair",
        "scrub": "verify the stored data in the background",
        "tier": "check the deployment against a tier",
    },
    "Back up and recover": {
        "trash": "restore deleted files",
        "snapshot": "take, compare and restore snapshots",
        "backup": "create, verify and restore backups",
        "schedule": "run commands periodically",
        "recover": "restore lost metadata or a lost quorum",
        "suspended": "review what a restore or recovery suspended",
        "drill": "rehearse failures",
        "runbook": "run recovery procedures",
    },
    "Run a cluster": {
        "init": "create a volume on the first node",
        "token": "create a token with which a node joins",
        "join": "join a cluster as a new node",
        "node": "list, drain and remove nodes",
        "read-level": "set the read consistency of a path",
        "partition": "spread metadata over Raft groups",
        "balance": "move partitions according to load",
    },
    "Replicate between regions": {
        "region": "add, promote and remove regions",
        "geo": "choose how each directory is replicated",
        "conflict": "inspect and resolve conflicting changes",
    },
    "Control access": {
        "user": "manage users and their credentials",
        "key": "generate and rotate encryption keys",
        "ca": "rotate the cluster's certificate authority",
    },
    "Audit and comply": {
        "audit": "read, verify and forward the audit log",
        "security": "check the deployment's security settings",
        "anomaly": "detect mass rewrites and deletions",
        "retention": "protect files from change and deletion",
        "compliance": "enforce and report on compliance profiles",
        "cve": "scan dependencies for vulnerabilities",
        "sbom": "write a software bill of materials",
    },
    "Diagnose": {
        "fsck": "check all metadata and data",
        "delays": "show what this node has waited for",
        "statistics": "show internal counters",
        "debug": "collect a bundle for a bug report",
    },
}
ELSEWHERE: Final = {
    **{word: f"dwfs {word}" for word in ("mount", "umount", "gateway", "why-slow", "bench", "warmup")},
    "start": "dwd serve",
    "help": "dwd --help",
}
