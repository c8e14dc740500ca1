"""The interface by which a self-contained feature, such as backup, attaches to a node."""

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeAlias, TypeVar, cast

import attrs
import msgspec

from dwd.model.errors import NotFound
from dwd.monitoring.sources import MonitoringSource
from dwd.servers.admin.leader_proxy import routed
from dwd.servers.admin.server import BoundAdminCommand, CommandObserver
from dwd.servers.admin.services import ClusterServices
from dwd.wire.admin.command import AdminCommand, AnyAdminCommand, Request
from dwd.wire.admin.reports import Report

_Report = TypeVar("_Report", bound=Report)
Task: TypeAlias = Callable[[], Awaitable[None]]


@attrs.frozen(kw_only=True)
class Feature:
    """What a feature adds to a node."""

    commands: Sequence[BoundAdminCommand] = ()  # each runs on the node that its `routing` names
    peer_commands: Sequence[BoundAdminCommand] = ()  # served to the other nodes, by any node
    observer: CommandObserver | None = None  # notified of every admin command
    guard: Callable[[AnyAdminCommand], None] | None = None  # may refuse any admin command
    wrap: Callable[[BoundAdminCommand], BoundAdminCommand] | None = None  # may replace the handler of any command
    monitoring: MonitoringSource = attrs.field(factory=MonitoringSource)
    at_start: Sequence[Task] = ()  # run on a standalone node before it serves; a failure prevents the start
    early_tasks: Sequence[Task] = ()  # run on every node from its start, even without a leader
    tasks: Sequence[Task] = ()  # run on every node, once it can serve
    leader_tasks: Sequence[Task] = ()
    fsck_tasks: Sequence[Task] = ()  # run during an offline fsck
    before_stop: Sequence[Task] = ()  # run when a clean stop begins, while changes can still be logged
    at_stop: Sequence[Task] = ()  # run after a clean stop, once the state store is flushed

    def with_commands(self, *commands: BoundAdminCommand) -> "Feature":
        """Return this feature with further commands."""
        return attrs.evolve(self, commands=(*self.commands, *commands))


def served_commands(features: Sequence[Feature], cluster: ClusterServices) -> list[BoundAdminCommand]:
    """Return the handlers of the features' commands, each routed to the node and group that run it."""
    commands = [routed(cluster, command) for feature in features for command in feature.commands]
    for wrap in (feature.wrap for feature in features if feature.wrap is not None):
        commands = list(map(wrap, commands))
    return commands


async def run_command(
    features: Sequence[Feature], definition: AdminCommand[Request, _Report], **arguments: str
) -> _Report:
    """Run a command of another feature on this node."""
    for command in (command for feature in features for command in feature.commands):
        if command.definition.name == definition.name:
            return cast(
                "_Report", await command.perform(msgspec.Raw(msgspec.msgpack.encode(arguments)), lambda _: None)
            )
    raise NotFound(f"this node does not serve `{definition.name}`")
