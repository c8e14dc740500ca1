"""Cluster admin commands. Those that only the leader can handle are forwarded to it.

The node that receives a command authorizes the caller, and the leader trusts the nodes of its cluster. A node that is
no longer the leader raises NotLeader and does not forward the command again.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

import attrs
import msgspec
import trio

from dwd.cluster.ca_rotation import CaRotator
from dwd.cluster.cluster import Cluster
from dwd.cluster.node_operations import NodeOperations
from dwd.cluster.ports import RaftGroup
from dwd.gateways.admin.conflicts import ConflictBranchHandlers, with_branches, with_own_branches
from dwd.gateways.admin.geo import LeaderCommand, RegionHandlers, led, led_regions
from dwd.gateways.admin.server import BoundAdminCommand, ShowProgress, serve_verb
from dwd.maintenance.read_levels import ReadLevelOperations
from dwd.model.errors import DwError, NotLeader, Unreachable
from dwd.model.ids import NodeId
from dwd.wire.admin import cluster as verbs_cluster
from dwd.wire.admin import regions as verbs_regions
from dwd.wire.admin.ca import CA_ROTATE, CA_STATUS, AuthorityReport, AuthorityRotateRequest, AuthorityStatusRequest
from dwd.wire.admin.cluster import (
    NodeListReport,
    NodeReport,
    OkToStopReport,
    ReadLevelReport,
    TokenReport,
    TransferReport,
)
from dwd.wire.admin.command import Routing
from dwd.wire.admin.protocol import Progress, decode_arguments, decode_report
from dwd.wire.admin.reports import Report

_LEAD_S_MAX: Final = 10.0  # wait for a new leader: normally 2 s, several times that on an overloaded machine
_REDIALLED_S: Final = 0.3  # retry interval, since reconnecting to a live leader triggers no event
_SETTLED_S_MAX: Final = 60.0  # wait for a CA rotation; after this it is reported as still in progress
_SETTLED_LOOK_S: Final = 0.3
_encoder: Final = msgspec.msgpack.Encoder()


class LeaderClient(Protocol):
    """The interface for forwarding admin commands to the leader."""

    async def ask(self, verb: str, arguments: bytes) -> bytes:
        """Run a command on the leader. Raises NotLeader if none is known, Unreachable, or the leader's error."""


@attrs.frozen
class ClusterServices:
    """The services used by the cluster admin commands."""

    group: RaftGroup
    cluster: Cluster
    nodes: NodeOperations
    read_levels: ReadLevelOperations
    authority: CaRotator
    to_leader: LeaderClient
    regions: RegionHandlers
    branches: ConflictBranchHandlers


def served_cluster(services: ClusterServices) -> list[BoundAdminCommand]:
    """Return the handlers for all cluster admin commands."""
    cluster, read_levels = services.cluster, services.read_levels

    async def token_create(request: verbs_cluster.TokenCreateRequest, _: ShowProgress) -> TokenReport:
        return await cluster.create_token(request.listen, request.expires)

    async def read_level(request: verbs_cluster.ReadLevelRequest, show: ShowProgress) -> ReadLevelReport:
        return await read_levels.set(request.path, request.level, show)

    async def region_token(request: verbs_regions.RegionTokenRequest, _: ShowProgress) -> TokenReport:
        return await services.regions.regions.create_token(request.listen, request.expires)

    led = {name: passed_on(services, one) for name, one in _leaders(services).items()}
    led[CA_ROTATE.name] = _until_settled(led[CA_ROTATE.name], led[CA_STATUS.name])
    return [
        serve_verb(verbs_cluster.TOKEN_CREATE, token_create),
        serve_verb(verbs_cluster.READ_LEVEL, read_level),
        serve_verb(verbs_regions.REGION_TOKEN, region_token),
        *with_branches(services.branches, led.values()),
    ]


def served_for_peers(
    services: ClusterServices, more: Iterable[LeaderCommand] = ()
) -> Callable[[str, bytes], Awaitable[bytes]]:
    """Return the handler for commands forwarded by peers: leader commands and local branch commands.

    The handler returns the encoded report, or raises NotLeader.
    """
    led = {**_leaders(services), **{one.verb.name: one for one in more}}

    async def answer(verb: str, arguments: bytes) -> bytes:
        if verb not in led or not services.group.leads:
            raise NotLeader(
                f"node {services.group.node_id} is not the leader, or does not accept {verb!r} from other nodes"
            )
        return _encoder.encode(await led[verb].perform(msgspec.Raw(arguments)))

    return with_own_branches(services.branches, answer)


def _leaders(services: ClusterServices) -> Mapping[str, LeaderCommand]:
    nodes = services.nodes

    async def node_ls(_: verbs_cluster.NodeListRequest) -> NodeListReport:
        return nodes.show()

    async def drain(request: verbs_cluster.NodeDrainRequest) -> NodeReport:
        return await nodes.drain(request.node, force=request.force, dry_run=request.dry_run)

    async def undrain(request: verbs_cluster.NodeUndrainRequest) -> NodeReport:
        return await nodes.undrain(request.node)

    async def remove(request: verbs_cluster.NodeRemoveRequest) -> NodeReport:
        return await nodes.remove(request.node, force=request.force, dry_run=request.dry_run)

    async def transfer(request: verbs_cluster.NodeTransferRequest) -> TransferReport:
        return await nodes.transfer(request.node)

    async def ok_to_stop(request: verbs_cluster.OkToStopRequest) -> OkToStopReport:
        return await nodes.ok_to_stop(request.node)

    async def rotate(request: AuthorityRotateRequest) -> AuthorityReport:
        return await services.authority.rotate(dry_run=request.dry_run)

    async def status(_: AuthorityStatusRequest) -> AuthorityReport:
        return await services.authority.status()

    every = (
        led(verbs_cluster.NODE_LS, node_ls),
        led(verbs_cluster.NODE_DRAIN, drain),
        led(verbs_cluster.NODE_UNDRAIN, undrain),
        led(verbs_cluster.NODE_REMOVE, remove),
        led(verbs_cluster.NODE_TRANSFER, transfer),
        led(verbs_cluster.NODE_OK_TO_STOP, ok_to_stop),
        led(CA_ROTATE, rotate),
        led(CA_STATUS, status),
        *led_regions(services.regions),
    )
    return {one.verb.name: one for one in every}


def _until_settled(rotate: BoundAdminCommand, status: BoundAdminCommand) -> BoundAdminCommand:
    """Wrap the CA rotation command so that this node polls for its completion.

    The call to the leader returns as soon as the rotation starts, because rotation replaces the peer connections. If
    the leader fails, the next leader continues the rotation.
    """

    async def perform(arguments: msgspec.Raw, show: Callable[[Progress], None]) -> Report:
        report = await rotate.perform(arguments, show)
        deadline = trio.current_time() + _SETTLED_S_MAX
        while not _is_settled(report, show) and trio.current_time() < deadline:
            await trio.sleep(_SETTLED_LOOK_S)
            with suppress(NotLeader, Unreachable):
                report = await status.perform(msgspec.Raw(_encoder.encode({})), show)
        return report

    return BoundAdminCommand(rotate.verb, perform)


def _is_settled(report: Report, show: Callable[[Progress], None]) -> bool:
    """Report progress, and return whether every node has finished or there was nothing to do."""
    if not isinstance(report, AuthorityReport) or report.dry_run:
        return True
    waits = "; ".join(f"{node.name} {node.waits}" for node in report.nodes if not node.done)
    done = sum(node.done for node in report.nodes)
    show(Progress(done, len(report.nodes), "nodes", f"stage {report.stage}" + (f": {waits}" if waits else "")))
    return not (report.under_way or waits)


def passed_on(services: ClusterServices, led: LeaderCommand) -> BoundAdminCommand:
    """Forward a command to the leader, waiting if an election or leadership transfer is in progress."""

    async def perform(arguments: msgspec.Raw, _: Callable[[Progress], None]) -> Report:
        came_about = partial(_came_about, services.nodes, led, arguments, services.group.leader)
        retries = led.verb.routing is Routing.LEADER_WITH_RETRY
        return await _through_elections(services, led, arguments, came_about if retries else None)

    return BoundAdminCommand(led.verb, perform)


def _came_about(nodes: NodeOperations, led: LeaderCommand, arguments: msgspec.Raw, leader: NodeId) -> Report | None:
    """Return the report of a command that succeeded but, by doing so, prevented its own reply."""
    if led.verb is verbs_cluster.NODE_TRANSFER:
        return nodes.transferred(decode_arguments(verbs_cluster.NODE_TRANSFER, arguments).node, leader)
    if led.verb is verbs_cluster.NODE_REMOVE:
        return nodes.own_removal(decode_arguments(verbs_cluster.NODE_REMOVE, arguments).node)
    return None


async def _through_elections(
    services: ClusterServices,
    led: LeaderCommand,
    arguments: msgspec.Raw,
    came_about: Callable[[], Report | None] | None,
) -> Report:
    """Run a command on the leader, retrying across elections.

    Without `came_about`, an unreachable leader is a final error, because it may already have executed the command.
    """
    deadline = trio.current_time() + _LEAD_S_MAX
    while True:
        changed = services.group.changed
        try:
            return await answered_by_leader(services, led, arguments)
        except Unreachable as failure:
            if came_about is None:
                raise
            last: DwError = failure
        except NotLeader as refusal:
            last = refusal  # may come from a leader whose older version lacks this command
        is_over = trio.current_time() >= deadline
        redialled = trio.current_time() + _REDIALLED_S if isinstance(last, Unreachable) else deadline
        with trio.move_on_at(min(deadline, redialled)):
            await changed.wait()
        if came_about is not None and (report := came_about()) is not None:
            return report
        if is_over:
            break
    if led.verb.name == verbs_cluster.NODE_LS.name:
        return await led.perform(arguments)  # fall back to this node's local view
    if isinstance(last, Unreachable):
        raise last
    raise NotLeader(
        f"node {services.group.node_id} has seen no cluster leader for {_LEAD_S_MAX:.0f} s; run `dwd node ls` to "
        f"see which nodes are offline (last error: {last})"
    )


async def answered_by_leader(services: ClusterServices, led: LeaderCommand, arguments: msgspec.Raw) -> Report:
    """Run a command locally if this node is the leader, otherwise forward it.

    Raises NotLeader if there is no leader or the leader changes.
    """
    if services.group.leads:
        return await led.perform(arguments)
    raw = await services.to_leader.ask(led.verb.name, bytes(arguments))
    return decode_report(led.verb, msgspec.Raw(raw))
