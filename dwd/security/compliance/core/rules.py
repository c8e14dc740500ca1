"""The requirements of each profile. One rule both refuses a violation and lists it as unmet."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

import attrs

from dwd.model.cluster_version import AUDITED_MOUNTS, SECURITY
from dwd.model.units import DAY_S
from dwd.wire.admin.compliance import NodeClientsReport, UnmetRow
from dwd.wire.clients import Client, ClientKind

ENCRYPTION: Final = "encryption"
TRANSPORT: Final = "transport"
AUDIT_LOG: Final = "audit-log"
AUDIT_RETENTION: Final = "audit-retention"
CREDENTIALS: Final = "credentials"
ACCESS_PATHS: Final = "access-paths"
NODES: Final = "nodes"
# These list file names or copy files elsewhere, without a grant or a record of each read.
UNAUDITED_COMMANDS: Final = frozenset({"snapshot diff", "conflict diff"})
# These list file names or copy or delete files, and need a grant and a durable record of their arguments.
GRANTED_COMMANDS: Final = frozenset(
    {"sql", "usage", "snapshot restore", "conflict resolve", "conflict extract begin"}
    | {"trash ls", "trash restore", "trash empty"}
)
DATABASE_REMEDY: Final = "add sslmode=verify-full and sslrootcert=FILE to the --metadata URL, and restart the daemon"
BUCKET_REMEDY: Final = "use an https:// URL for AWS_ENDPOINT_URL or the profile's endpoint_url"
_ROWS_MAX: Final = 50  # per requirement and profile; the rest are counted


@attrs.frozen
class Profile:
    """The limits that a profile enforces. The numbers are this product's choices."""

    name: str
    title: str
    audit_days: int
    credential_days: int
    protects_data: bool = False

    def allows_lifetime(self, seconds: int | None) -> bool:
        """Return whether a credential may last this long. Expiry times are rounded up by a second."""
        return seconds is not None and seconds <= self.credential_days * DAY_S + 1

    def objection(self, client: Client, version: int) -> tuple[str, str] | None:
        """Return the requirement that a client violates and the remedy, or None."""
        match client.kind:
            case ClientKind.PLAINTEXT_GATEWAY:
                return TRANSPORT, "start the gateway with --tls-cert and --tls-key"
            case ClientKind.PLAINTEXT_ENDPOINT:
                return TRANSPORT, "use a loopback address, metrics_tls or an https:// URL, and restart the daemon"
            case ClientKind.OLD_GATEWAY:
                return AUDIT_LOG, "upgrade and restart the gateway"
            case ClientKind.MOUNT | ClientKind.SNAPSHOT_MOUNT if self.protects_data:
                if version < AUDITED_MOUNTS:
                    return ACCESS_PATHS, "run `dwd upgrade finalize`, so that mounts can be audited, or use a gateway"
                remedy = "mount it again with the current release, so that it can be audited"
                return None if client.is_auditable else (ACCESS_PATHS, remedy)
            case _:
                return None


PROFILES: Final[Mapping[str, Profile]] = {
    profile.name: profile
    for profile in (
        Profile("hipaa", "HIPAA Security Rule", 2190, 90, protects_data=True),
        Profile("soc2", "SOC 2 Trust Services Criteria", 365, 180),
        Profile("iso27001", "ISO/IEC 27001:2022 Annex A", 365, 180),
    )
}


@attrs.frozen(kw_only=True)
class Deployment:
    """The facts that the requirements concern."""

    version: int
    is_encrypted: bool
    audit_days: int
    plaintext_sinks: Sequence[str]
    credentials: Sequence[tuple[str, str, int | None]]  # the user, access key and lifetime of each valid one
    nodes: Sequence[NodeClientsReport]
    granted: Collection[str] = ()  # the users with a valid grant
    silent: Mapping[int, str] = attrs.Factory(dict)  # why a node did not report


def unmet(profile: Profile, facts: Deployment) -> list[UnmetRow]:
    """Return the requirements of a profile that a deployment does not meet."""
    found: dict[str, list[tuple[str, str]]] = {}
    for requirement, problem, remedy in (*_volume_violations(profile, facts), *_node_violations(profile, facts)):
        found.setdefault(requirement, []).append((problem, remedy))
    return [
        UnmetRow(profile=profile.name, requirement=requirement, problem=problem, remedy=remedy)
        for requirement, rows in found.items()
        for problem, remedy in _limited(rows)
    ]


def _limited(rows: Sequence[tuple[str, str]]) -> Iterable[tuple[str, str]]:
    more = len(rows) - _ROWS_MAX
    return rows if more <= 0 else (*rows[:_ROWS_MAX], (f"{more} more", "correct those above and check again"))


def _volume_violations(profile: Profile, facts: Deployment) -> Iterator[tuple[str, str, str]]:
    if facts.version < SECURITY:
        yield AUDIT_LOG, f"cluster version {facts.version} has no audit log", "run `dwd upgrade finalize`"
    if not facts.is_encrypted:
        remedy = "restore a backup into a new volume with `dwd backup restore --key-file FILE`"
        yield ENCRYPTION, "the volume and its backups are not encrypted", remedy
    if facts.audit_days < profile.audit_days:
        remedy = f"run `dwd audit set --retention-days {profile.audit_days}`"
        yield AUDIT_RETENTION, f"audit records are kept for only {facts.audit_days} days", remedy
    for name in facts.plaintext_sinks:
        remedy = f"run `dwd audit sink rm {name}`, and add it with a tls:// or https:// URL"
        yield TRANSPORT, f"audit sink {name} does not use TLS", remedy
    for user, access_key, lifetime in facts.credentials:
        if not profile.allows_lifetime(lifetime):
            lasts = "never expires" if lifetime is None else f"lasts longer than {profile.credential_days} days"
            remedy = f"run `dwd user credential add {user}` and `dwd user credential revoke {access_key}`"
            yield CREDENTIALS, f"a credential of user {user} {lasts}", remedy


def _node_violations(profile: Profile, facts: Deployment) -> Iterator[tuple[str, str, str]]:
    for number, reason in facts.silent.items():
        yield NODES, f"node {number} could not be checked: {reason}", "start the node, or remove it"
    for node in facts.nodes:
        if node.audit_problem:
            yield AUDIT_LOG, f"node {node.node} cannot write its audit log: {node.audit_problem}", "see `dwd health`"
        if node.database_problem:
            yield TRANSPORT, f"node {node.node}: {node.database_problem}", DATABASE_REMEDY
        if node.bucket_problem:
            yield TRANSPORT, f"node {node.node}: {node.bucket_problem}", f"{BUCKET_REMEDY}, and restart the daemon"
        for client in node.clients:
            if objection := profile.objection(client, facts.version):
                yield objection[0], f"{client.kind} on node {node.node}: {client.label}", objection[1]
            elif profile.protects_data and client.user and client.user not in facts.granted:
                problem = f"{client.kind} on node {node.node}: user {client.user} at {client.label} has no grant"
                yield ACCESS_PATHS, problem, f"run `dwd compliance grant {client.user} --reason TEXT`, or unmount it"
