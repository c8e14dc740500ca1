"""Forwarding of admin commands to the leader, as each command's `routing` declares.

A command that waits for completion polls the leader, so that no single call is long.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final, cast

import msgspec
import trio

from dwd.gateways.admin.cluster import ClusterServices, answered_by_leader, passed_on
from dwd.gateways.admin.geo import LeaderCommand
from dwd.gateways.admin.server import BoundAdminCommand, ShowProgress
from dwd.model.errors import NotLeader, Stalled, Unreachable
from dwd.wire.admin.command import Request, Routing
from dwd.wire.admin.protection import (
    PROTECT,
    SCRUB_START,
    SCRUB_STATUS,
    ScrubReport,
    ScrubStartRequest,
    ScrubStatusRequest,
)
from dwd.wire.admin.protocol import Progress, decode_arguments
from dwd.wire.admin.reports import Report

_LOOK_S: Final = 0.5


def leader_commands(served: Iterable[BoundAdminCommand]) -> list[LeaderCommand]:
    """Return the handlers that this node offers to peers while it is the leader."""
    return [_led(one) for one in served if one.verb.routing is not Routing.LOCAL]


def with_the_leader(services: ClusterServices, served: list[BoundAdminCommand]) -> list[BoundAdminCommand]:
    """Return the handlers with the leader's commands wrapped to forward to it."""
    led = {one.verb.name: one for one in leader_commands(served)}

    def routed(own: BoundAdminCommand) -> BoundAdminCommand:
        async def perform(arguments: msgspec.Raw, show: ShowProgress) -> Report:
            if services.group.leads:
                return await own.perform(arguments, show)
            if own.verb is SCRUB_START:
                return await _scrub(services, led, arguments, show)
            if own.verb.routing is not Routing.LEADER_OR_LOCAL:
                return await passed_on(services, led[own.verb.name]).perform(arguments, show)
            if own.verb is not PROTECT or _only_shows(arguments):
                with suppress(NotLeader, Unreachable):
                    return await answered_by_leader(services, led[own.verb.name], arguments)
            return await own.perform(arguments, show)

        return BoundAdminCommand(own.verb, perform)

    return [routed(one) if one.verb.name in led else one for one in served]


def _led(served: BoundAdminCommand) -> LeaderCommand:
    return LeaderCommand(served.verb, lambda arguments: served.perform(arguments, lambda _: None))


def _only_shows(arguments: msgspec.Raw) -> bool:
    """Return whether a protect request is read-only.

    Any node can submit a policy change through the log, but only the leader knows the conversion progress.
    """
    request = decode_arguments(PROTECT, arguments)
    return not (request.mode or request.pause or request.resume or request.revert)


async def _scrub(
    services: ClusterServices, led: Mapping[str, LeaderCommand], arguments: msgspec.Raw, show: ShowProgress
) -> Report:
    """Start a scrub on the leader. Raises Stalled if the leader changes while the caller is waiting."""

    async def ask(verb: str, request: Request) -> ScrubReport:
        report = await passed_on(services, led[verb]).perform(msgspec.Raw(msgspec.msgpack.encode(request)), show)
        return cast("ScrubReport", report)

    waits = decode_arguments(SCRUB_START, arguments).wait
    report = await ask(SCRUB_START.name, ScrubStartRequest())
    while waits and report.hurried:
        total = report.bytes_read + report.bytes_left
        show(Progress(report.bytes_read, total, "bytes", f"{report.damaged} damaged shards"))
        await trio.sleep(_LOOK_S)
        begun, report = report.started, await ask(SCRUB_STATUS.name, ScrubStatusRequest())
        if not report.hurried and (report.running or report.started != begun):
            raise Stalled(
                "the leader changed and the scrub is continuing at its normal rate; run `dwd scrub start` again"
            )
    return report
