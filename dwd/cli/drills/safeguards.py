"""The legal holds, quotas and compliance profiles of a scratch copy. Functions raise Fault."""

from pathlib import Path

from dwd.cli.drills.risks import call_admin
from dwd.operations.backup.io.canary import CANARY_BYTES_MAX
from dwd.wire.admin.compliance import COMPLIANCE_STATUS, ComplianceStatusRequest
from dwd.wire.admin.quotas import QUOTA_LS, QUOTA_SET, QuotaListRequest, QuotaSetRequest
from dwd.wire.admin.retention import RETENTION_SHOW, RetentionShowRequest


def raise_root_quota(node: Path) -> None:
    """Raise the limits of a quota on the root directory, which may be full."""
    for quota in call_admin(node, QUOTA_LS, QuotaListRequest()).quotas:
        if quota.path == "/" and (quota.limit_bytes or quota.limit_inodes):
            size = max(quota.limit_bytes, quota.used_bytes) + CANARY_BYTES_MAX if quota.limit_bytes else 0
            inodes = max(quota.limit_inodes, quota.used_inodes) + 1 if quota.limit_inodes else 0
            call_admin(node, QUOTA_SET, QuotaSetRequest(path="/", bytes=str(size), inodes=inodes))


def safeguards(node: Path) -> set[str]:
    """Describe what a recovery must keep. Retention periods are left out, because they may end during a drill."""
    holds = call_admin(node, RETENTION_SHOW, RetentionShowRequest()).holds
    quotas = call_admin(node, QUOTA_LS, QuotaListRequest()).quotas
    profiles = call_admin(node, COMPLIANCE_STATUS, ComplianceStatusRequest()).profiles
    return {
        *(f"the legal hold {row.name} on {row.inodes} inodes" for row in holds),
        *(
            f"the quota on {row.path} (--bytes {row.limit_bytes or 0} --inodes {row.limit_inodes or 0})"
            for row in quotas
        ),
        *(f"the compliance profile {row.profile}" for row in profiles if row.enabled),
    }
