"""What can be wrong with a node or its volume: a registry of codes, each with its severity and what to do.

Rules: a code is public and never changes meaning; scripts, alerts and mutes name it. To add one: a value here, in
CODES, and its row in docs/OPERATIONS.md, which a test compares. CODES has what brings others about before them: a
person reads of the disk that is missing before what it has led to.
"""

from enum import StrEnum
from types import MappingProxyType
from typing import Final

import attrs


class Severity(StrEnum):
    """How bad it is."""

    INFO = "info"  # nothing is to be done
    WARNING = "warning"  # everything works, and something is to be done
    ERROR = "error"  # something does not work now


@attrs.frozen
class HealthCode:
    """One thing that can be wrong."""

    name: str
    severity: Severity
    summary: str
    remedy: str


@attrs.frozen
class Symptom:
    """That it is so now: of what, in which words, and how many things it stands for."""

    code: HealthCode
    subject: str
    text: str
    count: int = 1
    unnamed: str = ""  # the same without what files are called, for the log; empty: the text names none


def _code(name: str, severity: Severity, summary: str, remedy: str) -> HealthCode:
    return HealthCode(f"DWFS_{name}", severity, summary, remedy)


NO_LEADER: Final = _code(
    "NO_LEADER", Severity.ERROR, "no node leads: what changes something waits",
    "Bring back the nodes that are away; `dwd node ls` names them.",
)  # fmt: skip
NODE_REMOVED: Final = _code(
    "NODE_REMOVED", Severity.ERROR, "this node was removed from its cluster",
    "Nothing is served here any more: `dwd join` takes an empty folder in.",
)  # fmt: skip
NODE_RECOVERING: Final = _code(
    "NODE_RECOVERING", Severity.WARNING, "a node has lost part of its log, and does not vote until it has it again",
    "Nothing while a node leads: it gets it from there; see to the disk. If nobody leads because most voters say this, "
    "put back `wal` and `store` of one of them as they were before the damage.",
)  # fmt: skip
NODE_UNREACHABLE: Final = _code(
    "NODE_UNREACHABLE", Severity.WARNING, "another node cannot be reached",
    "See whether it runs (`dwd status` there) and whether the network leads to it.",
)  # fmt: skip
REPLICAS_DIFFER: Final = _code(
    "REPLICAS_DIFFER", Severity.ERROR, "a node made something else of the log than others",
    "A bug, or memory that fails: keep its log, test its memory, remove the node and join it anew.",
)  # fmt: skip
SNAPSHOT_FAILED: Final = _code(
    "SNAPSHOT_FAILED", Severity.WARNING, "the metadata could not be copied, so the log grows",
    "See to the disk of the data folder; it is tried again.",
)  # fmt: skip
CLOCK_SKEW: Final = _code(
    "CLOCK_SKEW", Severity.WARNING, "this machine's clock is not that of the leader",
    "Set the clocks of all nodes by NTP.",
)  # fmt: skip
ROTATION_WAITS: Final = _code(
    "ROTATION_WAITS", Severity.WARNING, "the change of the cluster's authority waits for a node",
    "Bring the node back, or `dwd node remove` it; `dwd ca status` says how it stands.",
)  # fmt: skip
REGION_AWAY: Final = _code(
    "REGION_AWAY", Severity.WARNING, "nothing comes from another region",
    "See whether its nodes run and can be reached; `dwd region ls` says why. If it is lost: `dwd region promote`.",
)  # fmt: skip
REGION_REMOVED: Final = _code(
    "REGION_REMOVED", Severity.ERROR, "this region seems to have been removed from its group",
    "Ask `dwd region ls` in another region. If so: `dwd region promote` here, then `dwd region remove --force` each.",
)  # fmt: skip
REGION_LAGS: Final = _code(
    "REGION_LAGS", Severity.WARNING, "what was changed in one region has not come to another for a while",
    "`dwd region ls` says how much it is; see to the link, and to the room there.",
)  # fmt: skip
REGION_DIFFERS: Final = _code(
    "REGION_DIFFERS", Severity.WARNING, "this region differs from a home, though both have the same changes",
    "`dwd region status` names the paths. What has one home is sent again; the rest by `dwd region sync`.",
)  # fmt: skip
REGION_UNSHIPPED: Final = _code(
    "REGION_UNSHIPPED", Severity.WARNING, "this node keeps files that a new home never had, or that differed",
    "`dwd conflict ls` shows them, in `unshipped` of its data folder: copy back what is wanted, and resolve.",
)  # fmt: skip
BYTES_MISSING: Final = _code(
    "BYTES_MISSING", Severity.ERROR, "bytes of files have not come from another region, and cannot be read",
    "Nothing while this region catches up. If their region is lost: `dwd fsck` names the files; write them anew.",
)  # fmt: skip
METADATA_MIRRORS: Final = _code(
    "METADATA_MIRRORS", Severity.WARNING, "copies of log and state store are missing",
    "Free room on the bricks that are named, or add one on another device.",
)  # fmt: skip
BRICK_MISSING: Final = _code(
    "BRICK_MISSING", Severity.WARNING, "a brick is not in its place",
    "Mount its disk, or start its node; if it is lost, `dwd brick replace ID FOLDER`.",
)  # fmt: skip
BRICK_FAULTED: Final = _code(
    "BRICK_FAULTED", Severity.WARNING, "a brick does not answer",
    "See to its disk or its node; if it is dead, `dwd brick replace ID FOLDER`.",
)  # fmt: skip
BRICK_SUSPECTED: Final = _code(
    "BRICK_SUSPECTED", Severity.WARNING, "a brick fails, or is much slower than others",
    "Look at its disk (SMART, the kernel's log); `dwd brick drain ID` empties it while it works.",
)  # fmt: skip
BRICK_FOREIGN: Final = _code(
    "BRICK_FOREIGN", Severity.WARNING, "another brick lies in a brick's place",
    "Mount each disk at the place of its brick; `dwd brick ls` says what is where.",
)  # fmt: skip
BRICK_EJECTED: Final = _code(
    "BRICK_EJECTED", Severity.WARNING, "a brick was given up, and is emptied",
    "`dwd brick replace ID FOLDER`, or `dwd brick drain ID --cancel` if its disk is sound.",
)  # fmt: skip
BRICKS_FULL: Final = _code(
    "BRICKS_FULL", Severity.WARNING, "bricks are full, so what is written gets a narrower mode",
    "Delete files, or `dwd brick add FOLDER`.",
)  # fmt: skip
PROTECTION_FALLBACK: Final = _code(
    "PROTECTION_FALLBACK", Severity.WARNING, "what is written gets less protection than is wanted",
    "Bring bricks back, or `dwd brick add FOLDER`.",
)  # fmt: skip
FEW_DOMAINS: Final = _code(
    "FEW_DOMAINS", Severity.WARNING, "the loss of a node, rack or region is to be survived, and is not",
    "Add nodes (`dwd token create`) where they are missing, or lower `availability` in dwd.toml.",
)  # fmt: skip
SETTING_UNMET: Final = _code(
    "SETTING_UNMET", Severity.WARNING, "the settings name a protection that the volume was not made with",
    "`dwd protect / MODE` converts its files; then name its own `protection` in dwd.toml.",
)  # fmt: skip
SEGMENTS_LOST: Final = _code(
    "SEGMENTS_LOST", Severity.ERROR, "bytes of files cannot be read",
    "Bring the missing bricks back; `dwd fsck` and `dwd what-if lose` name the files.",
)  # fmt: skip
ZERO_MARGIN: Final = _code(
    "ZERO_MARGIN", Severity.ERROR, "the next loss of a brick takes bytes of files",
    "Bring bricks back now; `dwd heal status` says how long healing takes.",
)  # fmt: skip
DEGRADED: Final = _code(
    "DEGRADED", Severity.WARNING, "segments have fewer shards than they are to have",
    "Nothing while they are healed; shards that wait for a brick need one: add or replace it.",
)  # fmt: skip
DAMAGED: Final = _code(
    "DAMAGED", Severity.WARNING, "damaged shards were found, and are not mended yet",
    "Nothing while they are mended; if they stay, see to the disks that `dwd heal status` names.",
)  # fmt: skip
AT_FALLBACK: Final = _code(
    "AT_FALLBACK", Severity.WARNING, "segments are at a weaker mode than is wanted",
    "Bring bricks back, or `dwd brick add FOLDER`: they are then written anew.",
)  # fmt: skip
CONVERSION_WAITS: Final = _code(
    "CONVERSION_WAITS", Severity.WARNING, "a conversion to another protection does not go on",
    "Do what it names; `dwd protect PATH --status` says how it stands.",
)  # fmt: skip
VOLUME_FULL: Final = _code(
    "VOLUME_FULL", Severity.ERROR, "nothing more can be stored",
    "Delete files, or `dwd brick add FOLDER`.",
)  # fmt: skip
VOLUME_FILLS: Final = _code(
    "VOLUME_FILLS", Severity.WARNING, "the volume is nearly full, or will be within days",
    "Delete files, or `dwd brick add FOLDER`, before nothing more can be stored.",
)  # fmt: skip
METADATA_FULL: Final = _code(
    "METADATA_FULL", Severity.ERROR, "the device of the data folder is full: nothing new can be named",
    "Free room on the device of the data folder.",
)  # fmt: skip
SCRUB_LATE: Final = _code(
    "SCRUB_LATE", Severity.WARNING, "not every byte is read within the days that it is to be",
    "Give it more (`dwd heal set`), or more days (`scrub_days`).",
)  # fmt: skip
METRICS_UNSERVED: Final = _code(
    "METRICS_UNSERVED", Severity.INFO, "the page of metrics is not served",
    "The log says why; correct `metrics_listen`, and start the daemon again.",
)  # fmt: skip

CODES: Final = MappingProxyType(
    {
        code.name: code
        for code in (
            *(NO_LEADER, NODE_REMOVED, NODE_RECOVERING, NODE_UNREACHABLE, REPLICAS_DIFFER, SNAPSHOT_FAILED, CLOCK_SKEW),
            *(ROTATION_WAITS, REGION_AWAY, REGION_REMOVED, REGION_LAGS, REGION_DIFFERS, REGION_UNSHIPPED),
            BYTES_MISSING,
            *(BRICK_MISSING, BRICK_FAULTED, BRICK_SUSPECTED, BRICK_FOREIGN, BRICK_EJECTED, METADATA_MIRRORS),
            *(BRICKS_FULL, PROTECTION_FALLBACK, SEGMENTS_LOST, ZERO_MARGIN, DEGRADED, DAMAGED, AT_FALLBACK),
            *(FEW_DOMAINS, SETTING_UNMET),
            *(CONVERSION_WAITS, VOLUME_FULL, VOLUME_FILLS, METADATA_FULL, SCRUB_LATE, METRICS_UNSERVED),
        )
    }
)
SEVERITIES: Final = tuple(severity.value for severity in Severity)
