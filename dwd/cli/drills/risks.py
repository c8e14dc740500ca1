"""Whether the real volume would survive a drill's scenario. The daemon is only queried."""

import os
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple, TypeVar

from dwd.cli.admin_client import open_admin
from dwd.daemon.config import ServeOptions, with_config
from dwd.model.buckets import BUCKET_BRICKS, BUCKET_MODE
from dwd.model.errors import DwError, Fault
from dwd.model.escaping import shown_error
from dwd.model.ids import NodeId, VolumeId, brick_range
from dwd.model.protection import parse_protection
from dwd.model.units import NS_PER_S
from dwd.storage.metastore.bucket_checkpoints import BucketCheckpoints
from dwd.storage.metastore.database_file import read_link
from dwd.system.host.data_dir import read_identity
from dwd.system.host.mountinfo import is_on_mount
from dwd.wire import metrics_node
from dwd.wire.admin.bricks import BRICK_LS, BrickListRequest
from dwd.wire.admin.cluster import NODE_LS, NODE_OK_TO_STOP, NodeListRequest, OkToStopRequest
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.drills import Scenario
from dwd.wire.admin.geo import GEO_LS, GeoListRequest
from dwd.wire.admin.metrics import METRICS_SHOW, MetricsShowRequest
from dwd.wire.admin.protection import WHAT_IF_LOSE, WhatIfLoseRequest
from dwd.wire.admin.protocol import Failed
from dwd.wire.admin.regions import REGION_LS, RegionListRequest, RegionRow
from dwd.wire.admin.registry import STATUS, StatusRequest
from dwd.wire.admin.reports import Report

ReportT = TypeVar("ReportT", bound=Report)


def call_admin(data: Path, command: AdminCommand[Request, ReportT], request: Request) -> ReportT:
    """Run a command in the daemon of a data directory. Raises Fault."""
    with open_admin(data) as connection:
        reply = connection.call(command, request, lambda _: None)
    if isinstance(reply, Failed):
        raise Fault(f"dwd {command.name}: {reply.message}")
    return reply


def unreadable_files(data: Path, nodes: Collection[int]) -> tuple[int, tuple[str, ...]]:
    """Return how many files cannot be read without the bricks of these nodes, and some paths. Raises Fault."""
    bricks = (row.id for row in call_admin(data, BRICK_LS, BrickListRequest()).bricks)
    lost = tuple(str(brick) for brick in bricks if any(brick in brick_range(NodeId(node)) for node in nodes))
    exposed = call_admin(data, WHAT_IF_LOSE, WhatIfLoseRequest(lost=lost, limit=3)).exposed if lost else ()
    return next(((row.files, row.some) for row in exposed if row.fate == "unreadable"), (0, ()))


def other_regions(data: Path) -> list[RegionRow]:
    """Return the regions other than the local one. Raises Fault."""
    return [row for row in call_admin(data, REGION_LS, RegionListRequest()).regions if not row.here]


def connected_standbys(data: Path) -> int:
    """Return the number of an owner's standbys. Raises Fault."""
    return int(_gauge(data, metrics_node.DATABASE_STANDBYS.name))


def _gauge(data: Path, name: str) -> float:
    return sum(row.value for row in call_admin(data, METRICS_SHOW, MetricsShowRequest()).series if row.metric == name)


def volume_id(data: Path) -> VolumeId:
    """Return the id of a data directory's volume. Raises Refusal, Fault."""
    if (identity := read_identity(data)) is None:
        raise Fault(f"{data} has no volume")
    return identity.volume


def volume_bucket(data: Path) -> str:
    """Return the URL of the volume's bucket, or "" if it has none. Raises Fault."""
    bricks = call_admin(data, BRICK_LS, BrickListRequest()).bricks
    return next((row.path for row in bricks if row.id in BUCKET_BRICKS), "")


class Assessment(NamedTuple):
    """The reasons why the real volume may not survive a scenario, and the period of writes that it would lose now."""

    risks: tuple[str, ...]
    rpo_s: float | None = None


def assess_volume(
    data: Path, scenario: Scenario, backup: str, copied_volume: str, rpo_target_s: float | None
) -> Assessment:
    """Assess the volume in `data`. `copied_volume` is an id in hex."""
    try:
        identity = read_identity(data) if data.is_dir() else None
        if identity is not None and identity.volume.hex() != copied_volume:
            return Assessment((f"the backup is of volume {copied_volume}, not of this one ({identity.volume.hex()})",))
        if scenario == "site":
            return Assessment(tuple(_site_risks(None if identity is None else data, backup)))
        if scenario == "region":
            return _assess_regions(data)
        if scenario == "bucket":
            return _assess_bucket(data, rpo_target_s)
        if scenario == "takeover":
            risks = _takeover_risks(data)
        else:
            risks = _brick_risks(data) if scenario == "brick" else _cluster_risks(data, scenario)
        return Assessment(tuple(risks))
    except DwError as error:
        return Assessment((f"the volume's own layout could not be checked: {shown_error(error)}",))


def _assess_regions(data: Path) -> Assessment:
    others = other_regions(data)
    if not (replicas := [row for row in others if not row.witness]):
        return Assessment(("no other region has the volume's data, so nothing would survive the loss of this one",))
    risks = [f"region {row.name} is {row.state}; see `dwd region ls`" for row in others if row.state != "active"]
    risks += (f"region {row.name}: {row.problem}" for row in others if row.problem)
    risks += (f"{row.differing} files differ from those in region {row.name}" for row in replicas if row.differing)
    risks += (
        f"at level {realm.level}, writes to {realm.path} would fail until the lost region is removed"
        for realm in call_admin(data, GEO_LS, GeoListRequest()).realms
        if realm.level == "strong" or (realm.level == "quorum" and len(others) == 1)
    )
    return Assessment(tuple(risks), min(max(row.rpo_seconds, row.lag_seconds) for row in replicas))


def _assess_bucket(data: Path, rpo_target_s: float | None) -> Assessment:
    if not (url := volume_bucket(data)):
        return Assessment(("the volume has no bucket from which it could be recovered",))
    if not (seals := BucketCheckpoints(url, volume_id(data)).find()):
        return Assessment((f"{url} has no checkpoint; run `dwd schedule run checkpoint` on the leader",))
    risks = []
    if any(row.shards and row.id not in BUCKET_BRICKS for row in call_admin(data, BRICK_LS, BrickListRequest()).bricks):
        risks.append("some of the volume's data is on disks, and would be lost with them; see `dwd heal status`")
    if not (interval_s := with_config(ServeOptions(data=data)).checkpoint_s):
        risks.append("the volume takes no checkpoints, because checkpoint_interval_s is 0")
    elif rpo_target_s is not None and interval_s > rpo_target_s:
        risks.append(f"the volume's checkpoint_interval_s of {interval_s} exceeds the RPO target")
    # The leader also knows until when the checkpoint of an idle volume was current.
    current_at = max(seals[0].taken / NS_PER_S, _gauge(data, metrics_node.BUCKET_CHECKPOINT.name))
    return Assessment(tuple(risks), round(max(time.time() - current_at, 0.0), 3))


def _takeover_risks(data: Path) -> Iterator[str]:
    if read_link(data) is None:
        yield "the volume's log is not in PostgreSQL, so no other host could take over"
    elif not connected_standbys(data):
        yield "no standby is connected to the volume's owner, so it may be down until another daemon is started"


def _site_risks(data: Path | None, backup: str) -> Iterator[str]:
    if not backup:
        yield "no real backup was tested: without --backup, the RPO is that of a temporary backup that the drill made"
    elif data is not None and "://" not in backup and os.stat(backup).st_dev == data.stat().st_dev:
        yield "the backups are on the same file system as the data directory, and would be lost with it"
    elif "://" not in backup and is_on_mount(os.fsencode(os.path.realpath(backup))):
        yield "the backups are on a dwfs mount, and would be lost with its volume"


def _brick_risks(data: Path) -> Iterator[str]:
    status = call_admin(data, STATUS, StatusRequest())
    if status.protection_now == BUCKET_MODE:
        yield "the volume's data is in a bucket, whose redundancy this drill does not test"
    elif not parse_protection(status.protection).m:
        yield f"the volume's protection {status.protection} does not survive the loss of a brick"
    elif (redundancy := status.redundancy) and redundancy.domain == "disk" and not redundancy.failures_tolerated:
        yield f"the volume's bricks are on {redundancy.domains} physical disk(s), too few to survive the loss of one"
    if (healing := status.healing) and (count := healing.zero_margin + healing.lost):
        yield f"{count} segments of the volume have no redundancy left; see `dwd heal status`"


def _cluster_risks(data: Path, scenario: Scenario) -> Iterator[str]:
    nodes = [row for row in call_admin(data, NODE_LS, NodeListRequest()).nodes if row.standing != "removed"]
    if len(nodes) <= 1:
        yield "the volume has only one node, so nothing would survive its loss"
    elif scenario == "node":
        for node in nodes:
            if reasons := call_admin(data, NODE_OK_TO_STOP, OkToStopRequest(node=(str(node.id),))).reasons:
                yield f"the volume would not survive the loss of node {node.name}: {'; '.join(reasons)}"
    else:
        voters = sorted((row for row in nodes if row.role not in {"learner", "none"}), key=lambda row: -row.bricks)
        lost = voters[: (len(voters) + 1) // 2]  # the fewest that break the quorum, with the most bricks
        files, _ = unreadable_files(data, [row.id for row in lost])
        if files:
            names = ", ".join(row.name for row in lost)
            yield f"{files} files of the volume would be unreadable without the disks of {names}"
