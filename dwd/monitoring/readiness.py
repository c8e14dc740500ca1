"""The readiness check for load balancers and orchestrators."""

from collections.abc import Iterator
from typing import Final

from dwd.monitoring.status import StatusService

_SILENT_S_MAX: Final = 5.0  # time without contact from a leader; elections take less


def unready(administration: StatusService) -> Iterator[str]:
    """Yield the reasons why the node is not ready. The texts are fixed, because the endpoint is public."""
    consensus, bricks = administration.consensus, administration.register.bricks
    if administration.stopping:
        yield "the daemon is stopping"
    if not administration.mounts.loaded.is_set():
        yield "the daemon is starting"
    if not consensus.leader or consensus.standing.leaderless_s > _SILENT_S_MAX:
        yield "the cluster has no leader"
    if bricks.records() and not bricks.online():
        yield "no brick is online"
