"""The check of each rule: a verdict from its facts and the current time."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from dwd.model.display import shown_duration
from dwd.model.identity import Role
from dwd.model.units import DAY_S
from dwd.security.posture.core import facts
from dwd.wire.admin.security import RuleStatus

KEY_DAYS_MAX: Final = 365
CERTIFICATE_DAYS_MIN: Final = 14
ADMINS_MAX: Final = 5
RETENTION_DAYS_MIN: Final = 365
SIEM_LAG_S_MAX: Final = 60
CVE_DATA_DAYS_MAX: Final = 7
BACKUP_DAYS_MAX: Final = 7
DRILL_DAYS_MAX: Final = 90
_TOKEN_S_MAX: Final = DAY_S + 300  # the default lifetime, with an allowance for the leader's clock
_LISTED_MAX: Final = 10
_MOUNT_FLAGS: Final = frozenset({"nosuid", "nodev", "default_permissions"})
_UNENCRYPTED: Final = "the volume is not encrypted"


class Verdict(NamedTuple):
    """A status and the observation that led to it."""

    status: RuleStatus
    evidence: str


def _verdict(violations: Iterable[str], otherwise: str) -> Verdict:
    if not (found := list(violations)):
        return Verdict("pass", otherwise)
    more = f"; and {len(found) - _LISTED_MAX} more" if len(found) > _LISTED_MAX else ""
    return Verdict("fail", "; ".join(found[:_LISTED_MAX]) + more)


def _checked(count: int, noun: str, violations: Iterable[str]) -> Verdict:
    if not count:
        return Verdict("not-applicable", f"there are no {noun}")
    return _verdict(violations, f"{noun} checked: {count}")


def _age(subject: str, age_s: float, days_max: int) -> Verdict:
    return Verdict("fail" if age_s > days_max * DAY_S else "pass", f"{subject} is {max(age_s, 0) / DAY_S:.1f} days old")


def file_modes(found: facts.FileModes, _: float) -> Verdict:
    """Check the owners and modes of files."""
    owners = [f"{file.path} belongs to uid {file.uid}" for file in found.files if file.uid not in {0, found.owner}]
    modes = [f"{file.path} has mode {file.mode:04o}" for file in found.files if file.mode & file.forbidden]
    return _checked(len(found.files), "files", owners + modes)


def encryption(key: facts.RootKey, _: float) -> Verdict:
    """Check that the volume has a key."""
    return _verdict([_UNENCRYPTED] if key.since is None else [], "the volume is encrypted")


def key_age(key: facts.RootKey, now: float) -> Verdict:
    """Check the time since the root key was set."""
    if key.since is None:
        return Verdict("not-applicable", _UNENCRYPTED)
    return _age("the root key", now - key.since, KEY_DAYS_MAX)


def key_location(key: facts.KeyLocation, _: float) -> Verdict:
    """Check that no disk holds both the root key and what it protects."""
    shared = (f"the root key is on the same disk as {path}" for path in key.same_disk)
    return _checked(len(key.files), "root key files", shared)


def ciphertext(sample: facts.SegmentSample, _: float) -> Verdict:
    """Check that the sampled segments are encrypted."""
    return _checked(
        sample.sampled, "segments", (f"segment {segment_id:016x} is not encrypted" for segment_id in sample.plaintext)
    )


def certificates(found: facts.Certificates, now: float) -> Verdict:
    """Check the remaining validity of certificates."""
    expiring = (
        f"{certificate.name} has expired" if days <= 0 else f"{certificate.name} expires in {days:.1f} days"
        for certificate in found.certificates
        if (days := (certificate.expires - now) / DAY_S) < CERTIFICATE_DAYS_MIN
    )
    return _checked(len(found.certificates), "certificates", expiring)


def tls_versions(found: facts.Listeners, _: float) -> Verdict:
    """Check that no listener negotiates an obsolete TLS version."""
    secure = [listener for listener in found.listeners if listener.has_tls]
    old = (f"{listener.name} accepts TLS 1.1 or earlier" for listener in secure if listener.accepts_old_tls)
    return _checked(len(secure), "TLS listeners", old)


def authentication(found: facts.Listeners, _: float) -> Verdict:
    """Check that listeners refuse unauthenticated clients. Metrics on loopback are public by design."""
    guarded = [listener for listener in found.listeners if not (listener.kind == "metrics" and listener.is_loopback)]
    unguarded = (
        f"{listener.name} accepts unauthenticated clients" for listener in guarded if listener.accepts_strangers
    )
    return _checked(len(guarded), "listeners that need authentication", unguarded)


def plaintext(found: facts.Listeners, _: float) -> Verdict:
    """Check that only loopback listeners go without TLS."""
    exposed = (
        f"{listener.name} does not use TLS"
        for listener in found.listeners
        if not (listener.has_tls or listener.is_loopback)
    )
    return _checked(len(found.listeners), "listeners", exposed)


def credentials(accounts: facts.Accounts, _: float) -> Verdict:
    """Check that every credential expires."""
    violations = (f"user {name} has a credential that never expires" for name in accounts.without_expiry)
    return _checked(len(accounts.users), "users", violations)


def mount_scopes(accounts: facts.Accounts, _: float) -> Verdict:
    """Check that no mount token opens every file."""
    return _checked(len(accounts.users), "users", (f"user {name} can mount every file" for name in accounts.unscoped))


def privilege(accounts: facts.Accounts, _: float) -> Verdict:
    """Check that there are few administrators, and that nobody else overrides file permissions."""
    non_admins = [identity for identity in accounts.users if identity.role is not Role.ADMIN]
    excess = [
        f"user {identity.name} has uid 0 but is not an administrator" for identity in non_admins if identity.uid == 0
    ]
    if (admins := len(accounts.users) - len(non_admins)) > ADMINS_MAX:
        excess.append(f"there are {admins} administrators")
    return _checked(len(accounts.users), "users", excess)


def join_tokens(tokens: facts.JoinTokens, now: float) -> Verdict:
    """Check that no unused token stays valid for long."""
    remaining = [expire - now for expire in tokens.expires if expire > now]
    violations = (
        f"an unused token is valid for another {remaining_s / DAY_S:.1f} days"
        for remaining_s in remaining
        if remaining_s > _TOKEN_S_MAX
    )
    return _checked(len(remaining), "unused join tokens", violations)


def audit_logs(found: facts.AuditLogs, _: float) -> Verdict:
    """Check the verification of the audit logs. An unreachable node leaves the question open."""
    if found.logs is None:
        return Verdict("fail", "this cluster version has no audit log; run `dwd upgrade finalize`")
    bad = [log for log in found.logs if log.state not in {"ok", "acknowledged"}]
    states = (f"log {row.log} of node {row.node} is {row.state}" for row in bad)
    verdict = _checked(len(found.logs), "audit logs", states)
    return verdict._replace(status="error") if {row.state for row in bad} == {"unreachable"} else verdict


def audit_retention(retention: facts.AuditRetention, _: float) -> Verdict:
    """Check the retention period of audit records."""
    evidence = f"records are kept for {retention.days} days"
    return Verdict("fail" if retention.days < RETENTION_DAYS_MIN else "pass", evidence)


def siem(found: facts.Sinks, _: float) -> Verdict:
    """Check that every sink keeps up."""
    behind = (
        f"sink {sink.name} {'is failing and ' if sink.problem else ''}is {shown_duration(sink.lag)} behind"
        for sink in found.sinks
        if sink.problem or sink.lag > SIEM_LAG_S_MAX
    )
    return _checked(len(found.sinks), "SIEM sinks", behind)


def core_dumps(limits: facts.CoreLimits, _: float) -> Verdict:
    """Check that no process may write a core file."""
    return _checked(limits.checked, "processes", (f"{name} may dump core" for name in limits.dumping))


def mount_flags(mounts: facts.MountFlags, _: float) -> Verdict:
    """Check the options of the local mounts."""
    violations = (
        f"{path} is mounted without {', '.join(sorted(missing))}"
        for path, options in mounts.options.items()
        if (missing := _MOUNT_FLAGS - options)
    )
    return _checked(len(mounts.options), "local mounts", violations)


def vulnerabilities(scan: facts.VulnerabilityScan, _: float) -> Verdict:
    """Check the outcome of the latest vulnerability scan."""
    if (report := scan.report) is None:
        return Verdict("fail", "the installed packages were never scanned")
    problems = () if report.clean else report.problems or (report.outcome,)
    return _verdict(problems, f"packages scanned: {report.packages}")


def advisory_age(scan: facts.VulnerabilityScan, now: float) -> Verdict:
    """Check the age of the data that the latest scan used. An online service's is as old as the scan."""
    if scan.report is None:
        return Verdict("not-applicable", "the installed packages were never scanned")
    if scan.data_age_s is None:
        return _age("the latest scan", now - scan.report.scanned, CVE_DATA_DAYS_MAX)
    return _age("the newest advisory", scan.data_age_s, CVE_DATA_DAYS_MAX)


def installed_files(found: facts.InstalledFiles, _: float) -> Verdict:
    """Check that installed files match their recorded hashes."""
    return _checked(found.checked, "files with a recorded hash", found.changed)


def backup_age(times: facts.Recoverability, now: float) -> Verdict:
    """Check the age of the latest backup."""
    if times.backup is None:
        return Verdict("fail", "no backup has been taken")
    return _age("the latest backup", now - times.backup, BACKUP_DAYS_MAX)


def drill_age(times: facts.Recoverability, now: float) -> Verdict:
    """Check the age of the latest passed drill."""
    if times.drill is None:
        return Verdict("fail", "no recovery drill has passed on this node")
    return _age("the latest passed drill", now - times.drill, DRILL_DAYS_MAX)


def clock(found: facts.Clock, _: float) -> Verdict:
    """Check this node's clock against the leader's."""
    if not found.has_peers:
        return Verdict("not-applicable", "this node is not in a cluster")
    return _verdict(found.skew, "no skew from the leader's clock was observed")


def upgrade(found: facts.Upgrade, _: float) -> Verdict:
    """Check that no upgrade is unfinished."""
    version = f"the cluster version is {found.version}"
    pending = [f"{version}, but this node supports {found.newest}"] if found.version < found.newest else []
    return _verdict([*pending, *found.failures], version)
