"""Wiring of users and client-only mounts."""

from collections.abc import Callable
from typing import cast

import attrs
import msgspec

from dwd.cluster.users import Users
from dwd.daemon.feature import Feature
from dwd.daemon.peering import Peering
from dwd.model.errors import Refusal
from dwd.monitoring.access import AccessMonitor
from dwd.monitoring.rejections import Rejections
from dwd.monitoring.sources import MonitoringSource
from dwd.security.audit.trail import AuditTrail
from dwd.servers.admin.server import BoundAdminCommand, ShowProgress, bind
from dwd.servers.mount.services import MountServices
from dwd.servers.peer.remote_mounts import RemoteMountServer
from dwd.wire.admin import users as commands
from dwd.wire.admin.protocol import decode_arguments
from dwd.wire.admin.quotas import QUOTA_BOUNDARY, QUOTA_RM, BoundaryReport, BoundaryRequest
from dwd.wire.admin.reports import Report
from dwd.wire.remote_mount import Enrolled


@attrs.define(eq=False)
class _Boundaries:
    """The link between scopes and the quota commands, which it must see after their routing to other groups."""

    _users: Users
    _commands: dict[str, BoundAdminCommand] = attrs.Factory(dict)

    def wrap(self, command: BoundAdminCommand) -> BoundAdminCommand:
        self._commands[command.definition.name] = command
        return BoundAdminCommand(QUOTA_RM, self._remove_quota) if command.definition is QUOTA_RM else command

    async def add_user(self, request: commands.UserAddRequest, show: ShowProgress) -> commands.IssuedReport:
        return await self._users.add(request, lambda path: self._find(BoundaryRequest(path=path, prepares=True), show))

    async def _find(self, request: BoundaryRequest, show: ShowProgress) -> BoundaryReport:
        arguments = msgspec.Raw(msgspec.msgpack.encode(request))
        return cast("BoundaryReport", await self._commands[QUOTA_BOUNDARY.name].perform(arguments, show))

    async def _remove_quota(self, arguments: msgspec.Raw, show: ShowProgress) -> Report:
        path = decode_arguments(QUOTA_RM, arguments).path
        if any(user.scope for user in (await self._users.show()).users) and (
            names := self._users.confined_to((await self._find(BoundaryRequest(path=path), show)).directory)
        ):
            raise Refusal(
                f"the quota of {path} bounds the mounts of user {names[0]}; remove such users first, or lift the "
                "limits with `dwd quota set --bytes 0 --inodes 0`"
            )
        return await self._commands[QUOTA_RM.name].perform(arguments, show)


def connect(
    peering: Peering,
    files: MountServices,
    users: Users,
    rejections: Rejections,
    trail: AuditTrail,
    enroll: Callable[[str, bytes], Enrolled],
    routing: Feature,
) -> tuple[Feature, Feature]:
    """Return `routing`, which sends quota commands to their groups, and after it the feature that guards them."""
    mounts = RemoteMountServer(users, files, rejections, enroll, trail.logins)
    boundaries = _Boundaries(users)
    monitor = AccessMonitor(users, rejections, lambda: mounts.connected)

    async def accept_mounts() -> None:
        peering.accept_mounts(mounts)

    return routing, Feature(
        commands=(
            bind(commands.USER_ADD, boundaries.add_user),
            bind(commands.USER_LS, lambda _, __: users.show()),
            bind(commands.USER_RM, lambda request, _: users.remove(request)),
            bind(commands.CREDENTIAL_ADD, lambda request, _: users.add_credential(request)),
            bind(commands.CREDENTIAL_LS, lambda request, _: users.show_credentials(request.name)),
            bind(commands.CREDENTIAL_REVOKE, lambda request, _: users.revoke(request)),
            bind(commands.CREDENTIAL_LOOKUP, lambda request, _: users.lookup_for_gateway(request)),
        ),
        monitoring=MonitoringSource(monitor.symptoms, monitor.readings, monitor.rows),
        wrap=boundaries.wrap,
        tasks=(accept_mounts,),
    )
