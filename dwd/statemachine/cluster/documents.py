"""Documents: replicated values that services keep, such as schedules."""

from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.protection_commands import PutDocument
from dwd.statemachine.schema.records import DocumentRecord
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.version_check import check_seen


def find_document(state: State, kind: str, name: str) -> DocumentRecord | None:
    """Return a document, or None."""
    raw = state.store.get(keys.document(kind, name))
    return None if raw is None else records.DOCUMENT.decode(raw)


def put_document(state: State, op: PutDocument) -> Done:
    """Apply a PutDocument command."""
    check_seen(op.seen, find_document(state, op.kind, op.name))
    if op.value is None:
        state.delete(keys.document(op.kind, op.name))
    else:
        state.put(keys.document(op.kind, op.name), records.DOCUMENT.encode(DocumentRecord(state.index, op.value)))
    return Done()
