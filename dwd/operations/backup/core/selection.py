"""The rows that go into a backup. One that is not encrypted gets no secrets."""

from collections.abc import Callable, Iterator

import msgspec
from msgspec.structs import replace

from dwd.model.partition_ids import partition_of
from dwd.model.secret_arguments import without_secrets
from dwd.model.user import User
from dwd.operations.backup.core.document_rules import RECEIVERS, SCHEDULES, USERS, parse_key
from dwd.operations.backup.core.objects import Row
from dwd.operations.backup.core.standalone import is_backed_up
from dwd.operations.scheduler.core.jobs import Job
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State


def selected_rows(state: State, omit: Callable[[str], None], *, is_encrypted: bool) -> Iterator[Row]:
    """Yield the rows in key order. `omit` is called with a description of each secret that is left out."""
    for key, value in state.store.range(b"\0", b"\xff"):
        if not is_backed_up(key):
            continue
        if key.startswith(b"re") and partition_of(int.from_bytes(key[-8:])) in state.partitions.hidden:
            continue  # the expiry of a hidden seal, which only the purge of that seal would remove
        kind, name = parse_key(key)
        if kind and key != (active := keys.document(kind, name)) and state.store.get(active) is not None:
            continue  # a suspended document that has been replaced
        if is_encrypted or not kind:
            yield key, value
            continue
        record = records.DOCUMENT.decode(value)
        document, secret = _without_secret(kind, name, record.value)
        if secret:
            omit(f"{secret}, because the backup is not encrypted")
        if document is not None:
            yield key, records.DOCUMENT.encode(replace(record, value=document))


def _without_secret(kind: str, name: str, document: bytes) -> tuple[bytes | None, str]:
    """Return what remains of a document, and a description of the rest."""
    if kind == USERS and (user := msgspec.json.decode(document, type=User)).credentials:
        return msgspec.json.encode(replace(user, credentials=())), "the users' credentials"
    if kind == RECEIVERS:
        return None, "the alert receivers, whose URLs may be secret"
    if kind == SCHEDULES and (command := msgspec.json.decode(document, type=Job).command) != without_secrets(command):
        return None, f"job {name}, which has a secret argument"
    return document, ""
