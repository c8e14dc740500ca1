"""The marks that leaders log, from which a log's history is built (dwd.model.log_history)."""

import secrets
from typing import Final

import msgspec

from dwd.model.ids import RequestNumber, SessionId
from dwd.model.log_history import MARKS_MAX, LogHistory, TermMark
from dwd.statemachine.cluster.documents import find_document
from dwd.statemachine.schema.protection_commands import PutDocument
from dwd.statemachine.schema.state import State
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.routing import SessionOperation

TERM_MARKS_KIND: Final = "term marks"
_NAME: Final = "latest"
_ID_BITS: Final = 62
_DECODER: Final = msgspec.json.Decoder(tuple[TermMark, ...])


def read_history(consensus: Consensus, state: State) -> LogHistory:
    """Return the history of the applied entries."""
    record = find_document(state, TERM_MARKS_KIND, _NAME)
    marks = () if record is None else _DECODER.decode(record.value)
    is_current = bool(marks and consensus.leader) and marks[-1].term == consensus.term
    return LogHistory(marks, consensus.applied, consensus.applied_term, is_current)


def mark_term(consensus: Consensus, metadata: Metadata) -> None:
    """Log the leader's mark, without waiting for the daemon's session. Raises NotLeader, Overloaded."""
    history = read_history(consensus, metadata.state)
    mark = TermMark(history.number + 1, secrets.randbits(_ID_BITS), consensus.term, consensus.term_start())
    put = PutDocument(TERM_MARKS_KIND, _NAME, msgspec.json.encode((*history.marks, mark)[-MARKS_MAX:]), None)
    metadata.log([SessionOperation(put, SessionId(b""), RequestNumber(0), RequestNumber(0))])
