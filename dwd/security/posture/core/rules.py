"""The rules of the security audit. Scripts and SARIF consumers rely on the ids, which never change."""

from collections.abc import Callable
from typing import Final, TypeVar, cast

import attrs

from dwd.security.posture.core import checks, facts
from dwd.security.posture.core.checks import Verdict
from dwd.wire.admin.security import RuleRow, RuleSeverity, RulesReport

FactsT = TypeVar("FactsT")


@attrs.frozen
class Rule:
    """One requirement, with the type of the facts that decide it."""

    id: str
    severity: RuleSeverity
    needs: type
    check: Callable[[object, float], Verdict]
    title: str
    remedy: str


def _rule(
    id_: str,
    severity: RuleSeverity,
    needs: type[FactsT],
    check: Callable[[FactsT, float], Verdict],
    title: str,
    remedy: str,
) -> Rule:
    """Return a rule whose check is known to take its facts."""
    return Rule(id_, severity, needs, cast("Callable[[object, float], Verdict]", check), title, remedy)


RULES: Final[tuple[Rule, ...]] = (
    _rule(
        "socket-permissions", "high", facts.Sockets, checks.file_modes,
        "The Unix sockets are closed to other users",
        "Restart the daemon, which creates its sockets with the right owner and mode.",
    ),
    _rule(
        "data-permissions", "high", facts.DataFiles, checks.file_modes,
        "The data directory is closed to other users",
        "Give the files to the daemon's user and run `chmod go-rwx` on them. An admin group needs only `g+x` on the "
        "data directory itself.",
    ),
    _rule(
        "brick-permissions", "high", facts.BrickFiles, checks.file_modes,
        "The bricks are closed to other users",
        "Give the directories to the daemon's user and run `chmod 700` on them.",
    ),
    _rule(
        "key-permissions", "critical", facts.KeyFiles, checks.file_modes,
        "Key and token files are closed to other users",
        "Give the files to the daemon's user and run `chmod 600` on them. Replace any key that others may have read.",
    ),
    _rule(
        "log-permissions", "medium", facts.LogFiles, checks.file_modes,
        "The log files are closed to other users",
        "Give the files to the daemon's user and run `chmod 600` on them.",
    ),
    _rule(
        "encryption-enabled", "high", facts.RootKey, checks.encryption,
        "The volume is encrypted",
        "Convert the volume with `dwd backup create` and `dwd backup restore --key-file FILE`.",
    ),
    _rule(
        "key-location", "medium", facts.KeyLocation, checks.key_location,
        "The root key is not on a disk of the volume",
        "Keep the key on another device or in a secrets manager, and give it to `dwd key rotate`.",
    ),
    _rule(
        "key-age", "medium", facts.RootKey, checks.key_age,
        f"The root key is at most {checks.KEY_DAYS_MAX} days old",
        "Run `dwd key rotate --key-file FILE` with a new key on every node.",
    ),
    _rule(
        "shards-encrypted", "high", facts.SegmentSample, checks.ciphertext,
        "Data sampled from the bricks is ciphertext",
        "Restore a backup into a new volume with `dwd backup restore --key-file FILE`, then erase the old bricks.",
    ),
    _rule(
        "certificate-expiry", "high", facts.Certificates, checks.certificates,
        f"Certificates are valid for at least {checks.CERTIFICATE_DAYS_MIN} more days",
        "Restart a gateway with a new certificate. For a CA, run `dwd ca rotate`. A node renews its own certificate; "
        "`dwd health` shows what prevents that.",
    ),
    _rule(
        "tls-versions", "high", facts.Listeners, checks.tls_versions,
        "Listeners refuse TLS 1.1 and earlier",
        "No release accepts these versions. Reinstall the software and restart the process.",
    ),
    _rule(
        "client-authentication", "critical", facts.Listeners, checks.authentication,
        "Listeners refuse unauthenticated clients",
        "Block the port, reinstall the software and restart the process. Then review `dwd audit ls`.",
    ),
    _rule(
        "plaintext-listeners", "high", facts.Listeners, checks.plaintext,
        "Listeners off loopback use TLS",
        "Set `metrics_tls = true` in dwd.toml, give a gateway `--tls-cert`, or listen on loopback.",
    ),
    _rule(
        "credential-expiry", "medium", facts.Accounts, checks.credentials,
        "Every credential expires",
        "Issue another with `dwd user credential add NAME`, then run `dwd user credential revoke` on the old one.",
    ),
    _rule(
        "mount-scopes", "low", facts.Accounts, checks.mount_scopes,
        "Every mount token is limited to a directory or a user",
        "Add a user with `--role mount` and `--path` or `--squash`, mount with its token, and remove the old user.",
    ),
    _rule(
        "join-tokens", "medium", facts.JoinTokens, checks.join_tokens,
        "Unused join tokens expire within a day",
        "Use the token, or invalidate all tokens with `dwd ca rotate`.",
    ),
    _rule(
        "excess-privilege", "medium", facts.Accounts, checks.privilege,
        f"There are at most {checks.ADMINS_MAX} administrators, and only they have uid 0",
        "Remove the user with `dwd user rm` and add it again with a lesser role or an ordinary uid.",
    ),
    _rule(
        "audit-log-intact", "critical", facts.AuditLogs, checks.audit_logs,
        "The audit logs of all nodes verify",
        "`dwd audit verify` shows the problem. Investigate it, then run `dwd audit acknowledge`.",
    ),
    _rule(
        "audit-retention", "medium", facts.AuditRetention, checks.audit_retention,
        f"Audit records are kept for at least {checks.RETENTION_DAYS_MIN} days",
        f"Run `dwd audit set --retention-days {checks.RETENTION_DAYS_MIN}`.",
    ),
    _rule(
        "siem-delivery", "medium", facts.Sinks, checks.siem,
        f"SIEM sinks are reachable and at most {checks.SIEM_LAG_S_MAX} s behind",
        "`dwd audit sink ls` shows the problem. Repair the receiver or the network.",
    ),
    _rule(
        "core-dumps", "medium", facts.CoreLimits, checks.core_dumps,
        "The daemon, mounts and gateways cannot dump core",
        "Start the process with `ulimit -c 0`, or with `LimitCORE=0` in its systemd unit.",
    ),
    _rule(
        "mount-flags", "medium", facts.MountFlags, checks.mount_flags,
        "Mounts use nosuid, nodev and default_permissions",
        "Mount the volume again with `-o nosuid,nodev`.",
    ),
    _rule(
        "cve-scan", "high", facts.VulnerabilityScan, checks.vulnerabilities,
        "The latest vulnerability scan passes",
        "Run `dwd cve import` and `dwd cve scan`, and upgrade the packages that it reports.",
    ),
    _rule(
        "cve-data-age", "medium", facts.VulnerabilityScan, checks.advisory_age,
        f"The vulnerability data is at most {checks.CVE_DATA_DAYS_MAX} days old",
        "Schedule `dwd cve import` and `dwd cve scan` with `dwd schedule add`.",
    ),
    _rule(
        "installed-files", "high", facts.InstalledFiles, checks.installed_files,
        "Installed files match their recorded hashes",
        "Find out who changed the files, then reinstall the packages from a trusted source.",
    ),
    _rule(
        "backup-age", "medium", facts.Recoverability, checks.backup_age,
        f"The latest backup is at most {checks.BACKUP_DAYS_MAX} days old",
        "Run `dwd backup create`, and schedule it with `dwd schedule add`.",
    ),
    _rule(
        "drill-age", "low", facts.Recoverability, checks.drill_age,
        f"A recovery drill passed in the last {checks.DRILL_DAYS_MAX} days",
        "Run `dwd drill run site --backup TARGET`, and schedule it with `dwd schedule add`.",
    ),
    _rule(
        "clock-skew", "medium", facts.Clock, checks.clock,
        "This node's clock agrees with the leader's",
        "Synchronize the clocks of all nodes with NTP.",
    ),
    _rule(
        "upgrade-pending", "low", facts.Upgrade, checks.upgrade,
        "No upgrade is unfinished",
        "`dwd upgrade status` shows what remains. Upgrade every node, then run `dwd upgrade finalize`.",
    ),
)  # fmt: skip


def listed() -> RulesReport:
    """Return the result of `dwd security rules`."""
    rows = (RuleRow(id=rule.id, severity=rule.severity, title=rule.title, remedy=rule.remedy) for rule in RULES)
    return RulesReport(rules=tuple(rows))
