"""The scratch deployment that each scenario needs, and the verdict on a drill."""

from typing import Final

import attrs
from msgspec.structs import replace

from dwd.model.buckets import bucket_url, parse_s3_url
from dwd.model.errors import BadConfig
from dwd.model.protection import Protection
from dwd.model.units import KIB, MIB
from dwd.wire.admin.drills import BUCKET_SCENARIOS, DrillOutcome, DrillReport, Scenario

_NODES: Final = 3
_DEFAULT_BRICKS: Final = 6
_INODE_BYTES: Final = 2 * KIB  # per node: the state store, its log, snapshots and checkpoints
_NODE_BYTES: Final = 128 * MIB


@attrs.frozen
class Layout:
    """The nodes and protection of a scratch deployment."""

    protection: Protection
    bricks: tuple[int, ...]  # per node; the copy is restored on the first
    regions: int = 1  # each has these nodes
    in_bucket: bool = False  # the bricks only hold the copy until it has moved to a bucket

    def __str__(self) -> str:
        if self.in_bucket:
            return "1 node on this machine, with its data in a bucket"
        nodes = "1 node" if len(self.bricks) == 1 else f"{len(self.bricks)} nodes"
        if self.regions > 1:
            nodes = f"{self.regions} regions of {nodes}"
        return f"{nodes} on this machine, {'+'.join(map(str, self.bricks))} bricks, protection {self.protection.name}"

    def space_needed(self, data_bytes: int, inodes: int, *, copies: int) -> int:
        """Estimate the peak use of scratch space. Shards may exist twice; `copies` counts temporary backups."""
        shards = data_bytes * self.protection.width // self.protection.k
        nodes = self.regions * len(self.bricks) + 1
        return copies * data_bytes + 2 * shards + nodes * (_NODE_BYTES + inodes * _INODE_BYTES)


def layout_for(scenario: Scenario, original: Protection) -> Layout:
    """Return a layout that survives the scenario, with the original protection if that can."""
    if scenario == "quorum":
        return Layout(Protection(1, _NODES - 1), (_NODES, 1, 1))
    if scenario in BUCKET_SCENARIOS:
        return Layout(Protection(1, 0), (1,), in_bucket=True)
    if scenario == "region":
        return Layout(original, (max(original.width, _DEFAULT_BRICKS),), regions=2)
    protection = original if original.m or scenario == "site" else Protection(1, 1)
    if scenario == "node":
        share = -(-protection.width // _NODES)
        return Layout(protection, (protection.width, share, share))
    return Layout(protection, (max(protection.width, _DEFAULT_BRICKS),))


def runbook_for(scenario: Scenario) -> str:
    """Return the name of the shipped runbook that recovers from the scenario."""
    return {"takeover": "owner-loss", "bucket": "bucket-recovery"}.get(scenario, f"{scenario}-loss")


def scratch_prefix(name: str, parent: str, volume: str, backup: str) -> str:
    """Return the URL of `name` below `parent`, or else beside the volume's prefix. Raises BadConfig."""
    if not (parent or volume):
        raise BadConfig("the volume has no bucket; name one for the drill with --bucket s3://BUCKET/PREFIX")
    if not parent:
        parent = volume.rpartition("/")[0] if parse_s3_url(volume)[1] else volume
    url = bucket_url(f"{bucket_url(parent)}/{name}")
    for used in (volume, backup):
        if used.lower().startswith("s3://") and url.startswith(f"{bucket_url(used)}/"):
            raise BadConfig(f"the scratch copy would be inside {used}; choose another location with --bucket")
    return url


def with_outcome(report: DrillReport, *, strict: bool) -> DrillReport:
    """Return a report with its outcome, and with a problem for each missed target."""
    problems = list(report.problems)
    if report.writes_lost and report.scenario in {"brick", "node", "takeover"}:
        problems.append(f"{report.writes_lost} acknowledged writes were lost")
    for name, measured, target in (
        ("RPO", report.rpo_seconds, report.rpo_target_seconds),
        ("RTO", report.rto_seconds, report.rto_target_seconds),
    ):
        if measured is not None and target is not None and measured > target:
            problems.append(f"the {name} of {measured:.3f} s misses the target of {target:.0f} s")
    if strict:
        problems += report.volume_risks
    recovered: DrillOutcome = "scratch-only" if report.volume_risks else "passed"
    return replace(report, outcome="failed" if problems else recovered, problems=tuple(problems))
