"""The admin commands for nodes, join tokens, read levels and the certificate authority."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec
import trio

from dwd.daemon.feature import Feature
from dwd.daemon.peering import Peering
from dwd.model.errors import NotLeader, Unreachable
from dwd.servers.admin.leader_proxy import routed
from dwd.servers.admin.server import BoundAdminCommand, bind
from dwd.servers.admin.services import ClusterServices
from dwd.wire.admin import cluster as commands_cluster
from dwd.wire.admin.ca import CA_ROTATE, CA_STATUS, AuthorityReport
from dwd.wire.admin.protocol import Progress
from dwd.wire.admin.recovery import NODE_SET_ADDRESS
from dwd.wire.admin.reports import (
    Report,
)

_ROTATION_TIMEOUT_S: Final = 60.0  # wait for a CA rotation; after this it is reported as still in progress
_ROTATION_POLL_S: Final = 0.3


def connect(services: ClusterServices) -> Feature:
    """Return the feature of the root group."""
    cluster, nodes, rotator = services.cluster, services.nodes, services.ca_rotator
    ca_status = bind(CA_STATUS, lambda _, __: rotator.status())

    def wrap(command: BoundAdminCommand) -> BoundAdminCommand:
        return _wait_for_rotation(command, routed(services, ca_status)) if command.definition is CA_ROTATE else command

    return Feature(
        commands=(
            bind(
                commands_cluster.TOKEN_CREATE, lambda request, _: cluster.create_token(request.listen, request.expires)
            ),
            _read_level(services),
            bind(commands_cluster.NODE_LS, lambda _, __: nodes.show()),
            bind(
                commands_cluster.NODE_DRAIN,
                lambda request, _: nodes.drain(request.node, force=request.force, dry_run=request.dry_run),
            ),
            bind(commands_cluster.NODE_UNDRAIN, lambda request, _: nodes.undrain(request.node)),
            bind(
                commands_cluster.NODE_REMOVE,
                lambda request, _: nodes.remove(request.node, force=request.force, dry_run=request.dry_run),
            ),
            bind(commands_cluster.NODE_TRANSFER, lambda request, _: nodes.transfer(request.node)),
            bind(commands_cluster.NODE_OK_TO_STOP, lambda request, _: nodes.ok_to_stop(request.node)),
            bind(CA_ROTATE, lambda request, _: rotator.rotate(dry_run=request.dry_run)),
            ca_status,
        ),
        wrap=wrap,
    )


def connect_group(services: ClusterServices) -> Feature:
    """Return the feature of another group."""
    return Feature(commands=(_read_level(services),))


def connect_addresses(peering: Peering) -> Feature:
    """Return the command that changes the address of a node."""
    return Feature(commands=(bind(NODE_SET_ADDRESS, lambda request, _: peering.set_address(request)),))


def _read_level(services: ClusterServices) -> BoundAdminCommand:
    return bind(
        commands_cluster.READ_LEVEL,
        lambda request, show: services.read_levels.set(request.path, request.level, show),
    )


def _wait_for_rotation(rotate: BoundAdminCommand, status: BoundAdminCommand) -> BoundAdminCommand:
    """Wrap the CA rotation command so that this node polls for its completion.

    The call to the leader returns as soon as the rotation starts, because rotation replaces the peer connections. If
    the leader fails, the next leader continues the rotation.
    """

    async def perform(arguments: msgspec.Raw, show: Callable[[Progress], None]) -> Report:
        report = await rotate.perform(arguments, show)
        deadline = trio.current_time() + _ROTATION_TIMEOUT_S
        while not _is_rotation_complete(report, show) and trio.current_time() < deadline:
            await trio.sleep(_ROTATION_POLL_S)
            with suppress(NotLeader, Unreachable):
                report = await status.perform(msgspec.Raw(msgspec.msgpack.encode({})), show)
        return report

    return BoundAdminCommand(rotate.definition, perform)


def _is_rotation_complete(report: Report, show: Callable[[Progress], None]) -> bool:
    """Report progress, and return whether every node has finished or there was nothing to do."""
    if not isinstance(report, AuthorityReport) or report.dry_run:
        return True
    blockers = "; ".join(f"{node.name} {node.waits}" for node in report.nodes if not node.done)
    done = sum(node.done for node in report.nodes)
    show(Progress(done, len(report.nodes), "nodes", f"stage {report.stage}" + (f": {blockers}" if blockers else "")))
    return not (report.under_way or blockers)
