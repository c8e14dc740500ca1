"""Wiring of users and client-only mounts."""

from dwd.daemon.feature import Feature, FeatureContext
from dwd.gateways.admin.server import serve_verb
from dwd.gateways.peer.remote_mounts import RemoteMountServer
from dwd.monitoring.access import AccessMonitor
from dwd.monitoring.sources import MonitoringSource
from dwd.wire.admin import users as verbs


def connect(context: FeatureContext) -> Feature:
    """Return the feature's commands, tasks and reports."""
    users, rejections = context.admin.users, context.admin.rejections
    mounts = RemoteMountServer(users, context.files, rejections, context.peering.enroll_mount, context.audit.logins)
    monitor = AccessMonitor(users, rejections, lambda: mounts.connected)

    async def accept_mounts() -> None:
        context.peering.remote_mounts = mounts

    return Feature(
        commands=(
            serve_verb(verbs.USER_ADD, lambda request, _: users.add(request)),
            serve_verb(verbs.USER_LS, lambda _, __: users.show()),
            serve_verb(verbs.USER_RM, lambda request, _: users.remove(request)),
            serve_verb(verbs.CREDENTIAL_ADD, lambda request, _: users.add_credential(request)),
            serve_verb(verbs.CREDENTIAL_LS, lambda request, _: users.show_credentials(request.name)),
            serve_verb(verbs.CREDENTIAL_REVOKE, lambda request, _: users.revoke(request)),
            serve_verb(verbs.CREDENTIAL_LOOKUP, lambda request, _: users.lookup(request)),
        ),
        monitoring=MonitoringSource(monitor.symptoms, monitor.readings, monitor.rows),
        tasks=(accept_mounts,),
    )
