"""The failures that drills inject, each with the parameters of the runbook that recovers from it."""

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

import attrs

from dwd.cli.drills.deployment import Deployment, free_address
from dwd.cli.drills.risks import call_admin, connected_standbys, other_regions, volume_id
from dwd.model.cluster_version import MANY_HOSTS
from dwd.model.display import shown_bytes
from dwd.operations.backup.io.canary import Canary
from dwd.operations.backup.io.scratch_area import remove_tree
from dwd.operations.backup.io.volume_client import VolumeClient
from dwd.storage.metastore.bucket_checkpoints import BucketCheckpoints
from dwd.system.host.data_dir import stored_groups
from dwd.wire.admin.bricks import BRICK_DRAIN, BRICK_LS, BrickDrainRequest, BrickListRequest
from dwd.wire.admin.cluster import NODE_LS, NODE_TRANSFER, NodeListRequest, NodeTransferRequest
from dwd.wire.admin.drills import Scenario
from dwd.wire.admin.regions import REGION_ADD, REGION_TOKEN, RegionAddRequest, RegionTokenRequest
from dwd.wire.admin.registry import STATUS, StatusRequest

_CHECKPOINT_S_MAX: Final = 3600.0  # an upload reports no progress
_RECORDS: Final = 10  # written before the failure


@attrs.frozen
class Failure:
    """A failure that is ready to be injected."""

    description: str
    inject: Callable[[], None]
    client_node: Path  # through which the volume is used afterward
    recovery: Callable[[], tuple[Path, list[str]]]  # returns the runbook's data directory and its settings


def _brick(deployment: Deployment, client: VolumeClient, canary: Canary) -> Failure:
    node = deployment.node(1)
    client.connect(node)
    canary.write(_RECORDS)
    brick = max(call_admin(node, BRICK_LS, BrickListRequest()).bricks, key=lambda row: row.held)
    return Failure(
        f"deleted brick {brick.id}, which held {brick.shards} shards",
        partial(remove_tree, deployment.bricks(1, brick.id)[-1]),
        node,
        lambda: (node, [f"brick={brick.id}", f"directory={deployment.area.path / 'new-brick'}"]),
    )


def _write_through_leader(deployment: Deployment, client: VolumeClient, canary: Canary, lost: list[int]) -> None:
    deployment.wait_until_safe(lost)
    if call_admin(deployment.node(1), NODE_LS, NodeListRequest()).leader != 1:
        call_admin(deployment.node(1), NODE_TRANSFER, NodeTransferRequest(node="1"))
    client.connect(deployment.node(1))
    canary.write(_RECORDS)


def _node(deployment: Deployment, client: VolumeClient, canary: Canary) -> Failure:
    _write_through_leader(deployment, client, canary, [1])
    lost = next(row.name for row in call_admin(deployment.node(1), NODE_LS, NodeListRequest()).nodes if row.id == 1)

    def recovery() -> tuple[Path, list[str]]:
        bricks = (f"brick={path}" for path in deployment.bricks(4, deployment.layout.bricks[-1]))
        joining = (f"name=new-{lost}"[:64], f"listen={free_address()}", f"token={deployment.token(2)}")
        return deployment.prepare(4), [f"lost={lost}", *joining, *bricks]

    description = "killed the leader of three nodes and removed its files"
    return Failure(description, partial(deployment.destroy, 1), deployment.node(2), recovery)


def _quorum(deployment: Deployment, client: VolumeClient, canary: Canary) -> Failure:
    deployment.wait_until_safe([])
    for brick in range(2, deployment.layout.bricks[0] + 1):  # with one brick per node, each node gets a copy
        call_admin(deployment.node(1), BRICK_DRAIN, BrickDrainRequest(id=brick))
    _write_through_leader(deployment, client, canary, [1, 2])
    description = "killed two of three nodes, including the leader, and removed their files"
    return Failure(description, partial(deployment.destroy, 1, 2), deployment.node(3), lambda: (deployment.node(3), []))


def _site(deployment: Deployment, client: VolumeClient, canary: Canary) -> Failure:
    target = deployment.area.path / "backups"
    client.connect(deployment.node(1))
    canary.write(_RECORDS)
    client.leave()  # a backup would wait for it to flush
    deployment.dwd(1, "backup create", str(target))
    client.connect(deployment.node(1))
    canary.write(_RECORDS)
    inject = partial(deployment.destroy, 1)
    description = "killed the only node and removed its files, after a backup"
    return Failure(description, inject, deployment.node(2), lambda: (deployment.prepare(2), [f"target={target}"]))


def _region(deployment: Deployment, client: VolumeClient, canary: Canary) -> Failure:
    primary, replica, layout = deployment.node(1), deployment.prepare(2), deployment.layout
    storage = (f"--bricks={layout.bricks[0]}", f"--protection={layout.protection.name}")
    deployment.dwd(2, "serve", "--background", *storage, *deployment.key_arguments)
    token = call_admin(primary, REGION_TOKEN, RegionTokenRequest(listen=free_address())).token
    call_admin(replica, REGION_ADD, RegionAddRequest(token=token, listen=free_address()))

    def backlog() -> str:
        received, sent = other_regions(replica), other_regions(primary)
        for row in (*received, *sent):
            if row.state != "active" or row.lag_commands:
                inodes = call_admin(replica, STATUS, StatusRequest()).inodes
                return f"{row.name} is {row.state}, with {inodes} inodes copied and {shown_bytes(row.lag_bytes)} left"
        return "" if sent and received and received[0].applied is not None else "the first sync has not finished"

    client.connect(primary)
    canary.write(_RECORDS)
    deployment.wait("replicating the copy", backlog)
    canary.write(_RECORDS)
    description = "killed the primary of two regions and removed its files"
    return Failure(description, partial(deployment.destroy, 1), replica, lambda: (replica, []))


def _takeover(deployment: Deployment, client: VolumeClient, canary: Canary) -> Failure:
    deployment.move_to_bucket()
    deployment.dwd(1, "stop")
    deployment.dwd(1, "serve", "--background", "--existing", database=deployment.database)
    owner, standby = deployment.node(1), deployment.prepare(2)
    attaching = (f"--brick={deployment.prefix}", *deployment.key_arguments)
    deployment.dwd(2, "serve", "--background", *attaching, database=deployment.database)
    if call_admin(owner, STATUS, StatusRequest()).cluster_version >= MANY_HOSTS:
        deployment.wait("starting the standby", lambda: "" if connected_standbys(owner) else "it has not connected")
    client.connect(owner)
    canary.write(_RECORDS)
    description = "killed the owner, which had a standby and its log in PostgreSQL, and removed its files"
    return Failure(description, partial(deployment.destroy, 1), standby, lambda: (standby, []))


def _bucket(deployment: Deployment, client: VolumeClient, canary: Canary) -> Failure:
    deployment.move_to_bucket()
    client.connect(deployment.node(1))
    canary.write(_RECORDS)
    status = call_admin(deployment.node(1), STATUS, StatusRequest())
    checkpoints = BucketCheckpoints(deployment.prefix, volume_id(deployment.node(1)))
    deployment.dwd(1, "schedule run", "checkpoint")

    def missing() -> str:
        late = [
            group
            for group in sorted(stored_groups(deployment.node(1)))
            if not attrs.evolve(checkpoints, group=group).find()
        ]
        if not any(seal.applied >= status.log.applied for seal in checkpoints.find()):
            return "it has not arrived"
        return f"that of group {late[0]} has not arrived" if late else ""

    deployment.wait("uploading a checkpoint", missing, _CHECKPOINT_S_MAX)
    canary.write(_RECORDS)
    return Failure(
        "killed the only node and removed its files, after a checkpoint in the bucket",
        partial(deployment.destroy, 1),
        deployment.node(2),
        lambda: (deployment.prepare(2), [f"bucket={deployment.prefix}"]),
    )


PREPARATIONS: Final[Mapping[Scenario, Callable[[Deployment, VolumeClient, Canary], Failure]]] = {
    "brick": _brick,
    "node": _node,
    "quorum": _quorum,
    "site": _site,
    "region": _region,
    "takeover": _takeover,
    "bucket": _bucket,
}
