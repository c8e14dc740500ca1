"""Wiring of the services that decide who may use a node, and record it."""

from collections.abc import Awaitable, Callable

import attrs

from dwd.cluster.users import Users
from dwd.model.scope import Scope
from dwd.security.audit.mount_access import MountAuditing
from dwd.security.audit.trail import AuditTrail
from dwd.security.compliance.enforcement import ProfileRules
from dwd.storage.files.client_gate import ClientGate
from dwd.storage.metadata.metadata import Metadata
from dwd.system.host.wall_clock import SystemClock


@attrs.frozen(kw_only=True)
class Access:
    """The users, the audit trail, and the checks in which the root group and the other groups differ."""

    users: Users
    trail: AuditTrail
    auditing: MountAuditing
    gate: ClientGate
    check_new_bucket: Callable[[], Awaitable[None]]
    is_partition_open: Callable[[Scope, int, int], Awaitable[bool]]  # see `PartitionAccess.is_open`


def build_accounts(metadata: Metadata) -> tuple[Users, AuditTrail]:
    """Return the users and the audit trail, both subject to the compliance profiles."""
    rules = ProfileRules(metadata)
    users = Users(metadata, SystemClock(), check_lifetime=rules.check_lifetime, access_rules=rules.access_rules)
    trail = AuditTrail(
        metadata, SystemClock(), check_change=rules.check_audit, required_days=rules.audit_days, owner_of=users.name_of
    )
    return users, trail
