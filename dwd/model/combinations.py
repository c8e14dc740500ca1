"""The combinations of features that are refused. The errors, their tests and a page of the manual use this table."""

from enum import Enum

_MERGE = "a merge cannot refuse a change that another region has acknowledged"


class Combination(Enum):
    """Two features, the reason why they exclude each other, and the alternative."""

    def __init__(self, first: str, second: str, reason: str, remedy: str) -> None:
        self.first, self.second, self.reason, self.remedy = first, second, reason, remedy

    @property
    def message(self) -> str:
        """The text of the error, whichever feature came first."""
        return f"{self.first} cannot be combined with {self.second}, because {self.reason}; {self.remedy}"

    RETENTION_ACTIVE_ACTIVE = (
        "retention and legal holds",
        "a realm that is or was active-active",
        _MERGE,
        "keep such files in a single-primary realm",
    )
    QUOTA_ACTIVE_ACTIVE = ("a quota", "a realm that is or was active-active", _MERGE, "use a single-primary realm")
    FILE_OPERATIONS_ACTIVE_ACTIVE = (
        "conditional writes, fallocate, O_TMPFILE and whiteouts",
        "a realm that is or was active-active",
        "they have no rules for conflicts and rollback",
        "use a single-primary realm",
    )
    CONDITIONS_FORWARDING = (
        "conditional writes and O_TMPFILE",
        "forwarding from a replica region",
        "file versions and sessions belong to one region",
        "use a mount or gateway in the primary region",
    )
    RETENTION_NEW_REALM = (
        "files under retention or a legal hold",
        "a new realm around them",
        "the enclosing realm records which directories they pin",
        "create the realm first, or change the settings of the enclosing realm",
    )
    QUOTA_NESTED_REALM = (
        "a quota",
        "a realm below its directory",
        "no region would order all of its changes",
        "set one quota in each realm",
    )
    CLONES_REGIONS = (
        "file clones",
        "regions",
        "each region has its own segments",
        "`cp` and the gateway copy the data instead",
    )
    MIXED_ENCRYPTION = (
        "encrypted regions",
        "unencrypted regions",
        "the weaker region would decide the protection of all data",
        "create every region with --key-file, or none",
    )
    PARTITIONS_REGIONS = (
        "partitions",
        "regions",
        "replication follows a single log",
        "reach a second site with `dwd backup create`",
    )
    POSTGRESQL_PARTITIONS = (
        "a log in PostgreSQL",
        "partitions",
        "the database holds a single log",
        "use a cluster with --metadata embedded",
    )
    POSTGRESQL_PEERS = (
        "a log in PostgreSQL",
        "more nodes or regions",
        "their certificates and addresses would not survive a takeover",
        "mount other hosts with the same --brick and --metadata or with a token, or use a cluster without --metadata",
    )
    POSTGRESQL_DISKS = (
        "a log in PostgreSQL",
        "disk bricks",
        "a standby cannot reach the disks",
        "use --metadata embedded, until `dwd brick add s3://BUCKET/PREFIX` has replaced all disks",
    )
