"""Evidence providers, and those that restate the requirements of a profile.

A control names its evidence in dwd.security.compliance.core.controls. To supply it, add a provider of that name in
dwd.daemon.wiring.compliance_evidence.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Final, TypeAlias

import attrs

from dwd.model.errors import DwError
from dwd.security.compliance.core import rules
from dwd.security.compliance.core.rules import Deployment, Profile
from dwd.wire.admin.compliance import EvidenceRow, Status
from dwd.wire.clients import ClientKind

_DETAIL_CHARACTERS_MAX: Final = 8000


@attrs.frozen
class Observation:
    """What a provider found."""

    status: Status
    detail: str


Provider: TypeAlias = Callable[[], Awaitable[Observation]]  # may raise DwError


def pass_or_fail(detail: str, *, passes: bool) -> Observation:
    """Return an observation that passes or fails."""
    return Observation("pass" if passes else "fail", detail)


async def collect(name: str, providers: Mapping[str, Provider]) -> Observation:
    """Run a provider. A missing or failing one gives the status `unknown`."""
    if name not in providers:
        return Observation("unknown", "no source of this evidence is available")
    try:
        return await providers[name]()
    except DwError as failure:
        return Observation("unknown", f"could not be collected: {failure}")


def row_of(name: str, found: Observation, now: int) -> EvidenceRow:
    """Return an observation as it is reported."""
    is_long = len(found.detail) > _DETAIL_CHARACTERS_MAX
    detail = found.detail[:_DETAIL_CHARACTERS_MAX] + (" (truncated)" if is_long else "")
    return EvidenceRow(name=name, status=found.status, collected=now, detail=detail)


def of_requirements(profile: Profile, facts: Deployment) -> dict[str, Observation]:
    """Return an observation for each requirement of a profile."""
    gateways = [client.label for node in facts.nodes for client in node.clients if client.kind is ClientKind.GATEWAY]
    met = {
        rules.ENCRYPTION: "the volume is encrypted, and so are the backups made of it",
        rules.TRANSPORT: "no gateway, sink or remote endpoint lacks TLS, and no remote database or bucket lacks "
        f"verified TLS; connected: {', '.join(gateways) or 'none'}",
        rules.AUDIT_LOG: f"every node writes its audit log ({len(facts.nodes)} checked)",
        rules.AUDIT_RETENTION: f"records are kept for {facts.audit_days} days; the minimum is {profile.audit_days}",
        rules.CREDENTIALS: f"{len(facts.credentials)} valid, none for longer than {profile.credential_days} days",
        rules.ACCESS_PATHS: "every connected mount and gateway can check grants and record each access",
    }
    unmet, found = rules.unmet(profile, facts), {}
    unreachable = "; ".join(row.problem for row in unmet if row.requirement == rules.NODES)
    for name, detail in met.items():
        if problems := [f"{row.problem} (remedy: {row.remedy})" for row in unmet if row.requirement == name]:
            found[name] = Observation("fail", "; ".join(problems))
        elif unreachable and name in {rules.TRANSPORT, rules.AUDIT_LOG, rules.ACCESS_PATHS}:
            found[name] = Observation("unknown", unreachable)
        else:
            found[name] = Observation("pass", detail)
    return found
