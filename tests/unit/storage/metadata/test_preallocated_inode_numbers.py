"""The leader's handling of inode numbers that were preallocated to a mount."""

import stat

from dwd.model.ids import ROOT, InodeNumber, RequestNumber, SessionId
from dwd.statemachine.schema.commands import MakeNode, OpenSession, TakeNumbers
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.routing import SessionOperation
from tests.unit.fixtures.lone_hooks import METADATA_HOOKS
from tests.unit.storage.metadata.settable_clock import Clock


async def test_a_number_is_kept_if_its_allocation_is_logged_but_not_applied(consensus: Consensus) -> None:
    """A follower can apply the allocation before the leader does, and its mount can use the number at once."""
    session = SessionId(b"s" * 16)
    metadata = Metadata(consensus, consensus._state, Clock(), **METADATA_HOOKS)
    await metadata.perform(OpenSession(session, "/mnt"))
    number = InodeNumber(metadata.state.volume.next_number)
    allocate, create = TakeNumbers(InodeNumber(0), 8), MakeNode(ROOT, b"file", number, stat.S_IFREG | 0o644, 0, 0)
    metadata.log(
        [
            SessionOperation(allocate, session, RequestNumber(1), RequestNumber(0)),
            SessionOperation(create, session, RequestNumber(2), RequestNumber(0)),
        ]
    )
    entry = metadata.state.find_entry(ROOT, b"file")
    assert entry is not None
    assert entry.number == number
