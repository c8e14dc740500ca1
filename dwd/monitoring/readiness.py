"""The readiness check for load balancers and orchestrators."""

from collections.abc import Iterator
from typing import Final

from dwd.monitoring.status import StatusService

_SILENT_S_MAX: Final = 5.0  # time without contact from a leader; elections take less


def unready(administration: StatusService) -> Iterator[str]:
    """Yield the reasons why the node is not ready. The texts are fixed, because the endpoint is public."""
    if administration.stopping:
        yield "the daemon is stopping"
    if not administration.mounts.loaded.is_set():
        yield "the daemon is starting"
    if not has_leader(administration):
        yield "the cluster has no leader"
    if not has_storage(administration):
        yield "no brick is online"


def has_leader(administration: StatusService) -> bool:
    """Return whether the node leads, or has recently heard from a leader."""
    consensus = administration.consensus
    return bool(consensus.leader) and consensus.standing.leaderless_s <= _SILENT_S_MAX


def has_storage(administration: StatusService) -> bool:
    """Return whether a brick is online, if the volume has any."""
    bricks = administration.register.bricks
    return not bricks.records() or bool(bricks.online())
