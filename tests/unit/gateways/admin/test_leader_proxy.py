"""Verbs about work in the background at a node that does not lead, when the leader is not as it should be."""

from typing import cast

import msgspec
import pytest
from trio.testing import MockClock

from dwd.gateways.admin.leader_proxy import with_the_leader
from dwd.gateways.admin.server import ShowProgress, serve_verb
from dwd.model.errors import NotLeader, Stalled, Unreachable
from dwd.wire.admin.command import Request
from dwd.wire.admin.protection import SCRUB_START, SCRUB_STATUS, ScrubReport, ScrubStartRequest, ScrubStatusRequest
from tests.unit.fixtures.cluster_group import TWO
from tests.unit.gateways.admin.test_cluster import Link, services

OWN = ScrubReport(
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


class Scripted(Link):
    """A leader that says these, one after the other."""

    def __init__(self, *said: dict[str, object]) -> None:
        super().__init__()
        self._said = iter(said)

    async def ask(self, verb: str, arguments: bytes) -> bytes:
        """The next."""
        return msgspec.msgpack.encode(msgspec.structs.replace(OWN, **next(self._said)))


async def _own(_: Request, __: ShowProgress) -> ScrubReport:
    return OWN


async def _ask(link: Link, verb: str, request: Request) -> ScrubReport:
    served = with_the_leader(services(TWO, link), [serve_verb(SCRUB_START, _own), serve_verb(SCRUB_STATUS, _own)])
    perform = next(one.perform for one in served if one.verb.name == verb)
    return cast("ScrubReport", await perform(msgspec.Raw(msgspec.msgpack.encode(request)), lambda _: None))


@pytest.mark.parametrize("failure", [NotLeader("nobody leads, or it is too old to know the verb"), Unreachable("no")])
async def test_without_a_leader_it_shows_what_it_knows(failure: Exception, autojump_clock: MockClock) -> None:
    """But it does not pretend to begin anything."""
    assert await _ask(Link(failure=failure), SCRUB_STATUS.name, ScrubStatusRequest()) == OWN
    with pytest.raises(type(failure)):
        await _ask(Link(failure=failure), SCRUB_START.name, ScrubStartRequest())


async def test_a_scrub_is_not_called_clean_when_the_lead_has_moved(autojump_clock: MockClock) -> None:
    """The next leader knows of an earlier pass, or of a part of this one."""
    hurried: dict[str, object] = {"running": True, "hurried": True, "started": 7}
    waiting = ScrubStartRequest(wait=True)
    done = await _ask(Scripted(hurried, hurried, {"started": 7, "finished": 8}), SCRUB_START.name, waiting)
    assert done.finished == 8
    for known in ({"started": 1, "finished": 2}, {"started": 7, "running": True}):
        with pytest.raises(Stalled, match="the leader changed"):
            await _ask(Scripted(hurried, dict(known)), SCRUB_START.name, waiting)
