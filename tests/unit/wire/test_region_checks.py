"""What another region says that cannot be: refused before it is looked up or logged."""

from typing import get_args

import pytest
from msgspec.structs import replace

from dwd.model.errors import BadRequest
from dwd.model.ids import InodeNumber, LogIndex, RequestNumber, SessionId, VolumeId
from dwd.model.inode import Inode
from dwd.model.region import RegionAdminState, RegionId
from dwd.statemachine.geo.resync_messages import FileCopy, ResyncPage
from dwd.statemachine.schema.commands import FileData, Shipped, Unlink
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.region_commands import PutRegion
from dwd.wire.peer_checks import check_region_reply, check_region_request
from dwd.wire.peer_messages import PeerReply
from dwd.wire.region_messages import (
    AskFeed,
    AskRegions,
    ChangeThere,
    Feed,
    FetchFiles,
    FetchSegment,
    ForwardedChangeReply,
    KnownRegions,
    RegionRequest,
    StoreThere,
    SyncAnswer,
)
from tests.unit.wire.region_examples import REGION_REPLIES, REGION_REQUESTS

NOWHERE = InodeNumber(-1)
SESSION = SessionId(b"s" * 16)
CHANGE = ChangeThere(SESSION, RequestNumber(5), RequestNumber(4), Unlink(InodeNumber(1), b"n"))
STORE = StoreThere(SESSION, RequestNumber(5), RequestNumber(4), (), b"")
WILD = PutRegion(RegionId(-1), "b", (), VolumeId(b""), b"", RegionAdminState.ACTIVE)
INODE = Inode(LogIndex(5), InodeNumber(2), 0o100644, 1, 3, 4, -5, -6, -7)  # of before 1970
PORTION = ResyncPage((InodeNumber(3), 0), (), (FileCopy(INODE, ()),))


@pytest.mark.parametrize(
    "request_",
    [
        AskFeed(LogIndex(-1), 1.0),
        AskFeed(LogIndex(1 << 63), 1.0),
        FetchSegment(LogIndex(-5)),
        FetchFiles((FileData(NOWHERE, ((0, 5, 0),)),), 5),
        AskRegions((WILD,)),
        replace(CHANGE, session=SessionId(b"")),
        replace(CHANGE, request=RequestNumber(-1)),
        replace(CHANGE, operation=Unlink(NOWHERE, b"n")),
        replace(STORE, session=SessionId(b"s" * 17)),
        replace(STORE, answered=RequestNumber(1 << 64)),
    ],
)
def test_what_no_region_can_ask(request_: RegionRequest) -> None:
    """It would end the daemon, for no key has room for it."""
    with pytest.raises(BadRequest):
        check_region_request(request_)


@pytest.mark.parametrize(
    "reply",
    [
        Feed((), LogIndex(-1), 0, 0),
        Feed((Shipped(LogIndex(8), 9, Unlink(NOWHERE, b"n")),), LogIndex(8), 0, 0),
        Feed((Shipped(LogIndex(8), -9, Unlink(InodeNumber(1), b"n")),), LogIndex(8), 0, 0),
        KnownRegions((WILD,)),
        ForwardedChangeReply(Done((replace(INODE, number=NOWHERE),)), LogIndex(7)),
        SyncAnswer(replace(PORTION, files=(FileCopy(replace(INODE, parent=NOWHERE), ()),))),
        SyncAnswer(replace(PORTION, present=(NOWHERE,))),
    ],
)
def test_what_no_region_can_answer(reply: PeerReply) -> None:
    """It would be logged, and end every node that comes to it."""
    with pytest.raises(BadRequest):
        check_region_reply(reply)


def test_what_regions_say() -> None:
    """All of it passes, with times of before 1970."""
    for request in REGION_REQUESTS:
        if isinstance(request, get_args(RegionRequest)):
            check_region_request(request)
    for reply in (*REGION_REPLIES, SyncAnswer(PORTION), ForwardedChangeReply(Done((INODE,)), LogIndex(7))):
        check_region_reply(reply)
