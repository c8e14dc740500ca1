"""Commands about background work on a follower, when the leader is unavailable or changes."""

from typing import cast
from unittest.mock import AsyncMock, Mock

import attrs
import msgspec
import pytest
from trio.testing import MockClock

from dwd.model.errors import NothingToDo, NotLeader, Stalled, Unreachable
from dwd.servers.admin.leader_proxy import routed
from dwd.servers.admin.server import ShowProgress, bind
from dwd.wire.admin.cluster import NODE_UNDRAIN, NodeUndrainRequest
from dwd.wire.admin.command import Request
from dwd.wire.admin.protection import SCRUB_START, SCRUB_STATUS, ScrubReport, ScrubStartRequest, ScrubStatusRequest
from tests.unit.fixtures.cluster_group import TWO
from tests.unit.servers.admin.forwarding import Link, services

LOCAL_REPORT = ScrubReport(
    running=False,
    hurried=False,
    started=0,
    finished=0,
    segments=0,
    bytes_read=0,
    bytes_left=0,
    damaged=0,
    deadline=0,
    margin=0,
)


class ScriptedLink(Link):
    """A link to a leader that returns the given replies in order."""

    def __init__(self, *replies: dict[str, object]) -> None:
        super().__init__()
        self._replies = iter(replies)

    async def request(self, command: str, arguments: bytes) -> bytes:
        """Return the next scripted reply."""
        return msgspec.msgpack.encode(msgspec.structs.replace(LOCAL_REPORT, **next(self._replies)))


async def _local_handler(_: Request, __: ShowProgress) -> ScrubReport:
    return LOCAL_REPORT


async def _run_command(link: Link, command: str, request: Request) -> ScrubReport:
    served = [routed(services(TWO, link), bind(command, _local_handler)) for command in (SCRUB_START, SCRUB_STATUS)]
    perform = next(admin_command.perform for admin_command in served if admin_command.definition.name == command)
    return cast("ScrubReport", await perform(msgspec.Raw(msgspec.msgpack.encode(request)), lambda _: None))


@pytest.mark.parametrize("failure", [NotLeader("nobody leads, or it is too old to know the verb"), Unreachable("no")])
async def test_without_a_leader_status_is_local_and_start_is_refused(
    failure: Exception, autojump_clock: MockClock
) -> None:
    assert await _run_command(Link(failure=failure), SCRUB_STATUS.name, ScrubStatusRequest()) == LOCAL_REPORT
    with pytest.raises(type(failure)):
        await _run_command(Link(failure=failure), SCRUB_START.name, ScrubStartRequest())


async def test_a_scrub_is_not_reported_clean_after_a_leader_change(autojump_clock: MockClock) -> None:
    """The new leader knows only of an earlier pass, or of part of this one."""
    expedited: dict[str, object] = {"running": True, "hurried": True, "started": 7}
    waiting = ScrubStartRequest(wait=True)
    done = await _run_command(
        ScriptedLink(expedited, expedited, {"started": 7, "finished": 8}), SCRUB_START.name, waiting
    )
    assert done.finished == 8
    for known in ({"started": 1, "finished": 2}, {"started": 7, "running": True}):
        with pytest.raises(Stalled, match="the leader changed"):
            await _run_command(ScriptedLink(expedited, dict(known)), SCRUB_START.name, waiting)


async def test_an_undrain_whose_reply_was_lost_succeeds(autojump_clock):
    link = Mock(request=AsyncMock(side_effect=[Unreachable("lost"), NothingToDo("active"), NothingToDo("active")]))
    nodes = Mock()
    command = routed(attrs.evolve(services(TWO, link), nodes=nodes), bind(NODE_UNDRAIN, _local_handler))
    arguments = msgspec.Raw(msgspec.msgpack.encode(NodeUndrainRequest(node="n1")))
    assert await command.perform(arguments, print) is nodes.undrained.return_value
    with pytest.raises(NothingToDo):
        await command.perform(arguments, print)
