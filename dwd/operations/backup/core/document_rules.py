"""What a backup and a restore do with each kind of document.

A suspended document is stored under another kind, which no service reads, until `dwd suspended resume` moves it back.
"""

import enum
from collections.abc import Mapping
from typing import Final

from dwd.statemachine.schema import keys


class Rule(enum.Enum):
    """The treatment of one kind of document."""

    RESTORED = enum.auto()
    SUSPENDED = enum.auto()  # it would admit clients or contact other systems
    OMITTED = enum.auto()  # it describes the nodes, bricks or regions of the original


USERS: Final = "users"
SCHEDULES: Final = "schedules"
RECEIVERS: Final = "alert receivers"
SINKS: Final = "audit sinks"
ANCHORS: Final = "audit anchors"
_SUSPENDED: Final = "suspended "

RULES: Final[Mapping[str, Rule]] = {
    keys.COMPLIANCE_PROFILES: Rule.RESTORED,
    keys.TRASH_SETTINGS: Rule.RESTORED,
    "purged removals": Rule.RESTORED,
    "audited directories": Rule.RESTORED,
    keys.GROUP_PLACEMENTS: Rule.RESTORED,  # the restore then places the groups on its own node
    **dict.fromkeys(("alert rules", "anomaly settings", "audit settings", "slo settings"), Rule.RESTORED),
    **dict.fromkeys((USERS, SCHEDULES, RECEIVERS, SINKS), Rule.SUSPENDED),
}


def suspended_kind(kind: str) -> str:
    """Return the kind under which documents of `kind` are stored while they are suspended."""
    return _SUSPENDED + kind


def parse_key(key: bytes) -> tuple[str, str]:
    """Return the kind and name that a document has when it is active. Both are empty for a row of another table."""
    if key[:1] != b"d":
        return "", ""
    kind, _, name = key[1:].decode(errors="replace").partition("\0")
    return kind.removeprefix(_SUSPENDED), name


def rule_of(key: bytes) -> Rule:
    """Return the rule for a document's row."""
    return RULES.get(parse_key(key)[0], Rule.OMITTED)


def restored_key(key: bytes) -> bytes:
    """Return the key of any row in a restored volume."""
    kind, name = parse_key(key)
    return keys.document(suspended_kind(kind), name) if RULES.get(kind) is Rule.SUSPENDED else key
