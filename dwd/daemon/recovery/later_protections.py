"""Revocations, seals and profiles that are newer than a restored or recovered state."""

import sqlite3
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from dwd.model.ids import InodeNumber
from dwd.model.partition_ids import partition_of
from dwd.model.user import User
from dwd.operations.backup.core.document_rules import USERS, parse_key, restored_key, suspended_kind
from dwd.operations.backup.core.objects import Row
from dwd.statemachine.schema import keys, records, retention_rows
from dwd.statemachine.schema.state import State

_SEALS: Final = b"ri"
_UNDONE: Final = (
    "any revocation of a user, credential or grant, retention period, legal hold or compliance profile from after {} "
    "is undone unless it is repeated; check `dwd user ls`, `dwd retention show` and `dwd compliance status`"
)


def undone_after(seconds: int) -> str:
    """Return the notice for a state that may lack the changes after a Unix time."""
    return _UNDONE.format(time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds)))


def review_users(state: State, *, suspend: bool) -> list[str]:
    """Suspend the users of a recovered state if that was requested, and return warnings."""
    rows = list(state.store.range(*keys.documents(USERS)))
    if not rows:
        return []
    if not suspend:
        return ["the credentials in this state are valid, even if they were revoked later; see --suspend-users"]
    for key, value in rows:
        state.delete(key)
        state.put(restored_key(key), value)
    return ["all users are suspended; review them with `dwd suspended ls`"]


class LaterSeals:
    """The seals in the newest backup, in which a file may belong to another group than in the restored one."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._run = database.execute
        self._run("CREATE TABLE seals (number BLOB PRIMARY KEY, record BLOB) WITHOUT ROWID")
        self._lacking = 0

    def add(self, number: int, record: bytes) -> None:
        """Note a seal."""
        self._run("INSERT OR IGNORE INTO seals VALUES (?, ?)", (number.to_bytes(8), record))

    def compare(self, state: State) -> None:
        """Count the files of one restored group that lack their seals."""
        for key, record in self._run("SELECT * FROM seals"):
            number = InodeNumber(int.from_bytes(key))
            if state.partitions.serves(partition_of(number)):
                self._lacking += _lacks_seal(state, number, retention_rows.SEAL.decode(record))

    def notices(self) -> Iterator[str]:
        """Describe those files."""
        if self._lacking:
            yield f"{self._lacking} restored files lack the retention or legal hold that they have in the newest backup"


def carry_back(state: State, newest: Iterable[Row], seals: LaterSeals, *, has_credentials: bool) -> list[str]:
    """Apply the newest backup's profiles and revocations to an older one. Describe them, and note its seals."""
    notices, users = [], dict[str, User]()
    for key, value in newest:
        kind, name = parse_key(key)
        if kind == USERS:
            users[name] = _user(value)
        elif kind == keys.COMPLIANCE_PROFILES and state.store.get(key) is None:
            state.put(key, records.DOCUMENT.encode(replace(records.DOCUMENT.decode(value), changed=state.index)))
            notices.append(f"profile {name} was enabled after this backup, and is enabled in the restored volume")
        elif key.startswith(_SEALS):
            seals.add(keys.number_of(key[1:]), value)
    return [*notices, *_revoke(state, users, has_credentials=has_credentials)]


def _lacks_seal(state: State, number: InodeNumber, later: retention_rows.SealRecord) -> bool:
    seal = retention_rows.find_seal(state, number) or retention_rows.SealRecord()
    return state.find_inode(number) is not None and (seal.until < later.until or not {*later.holds} <= {*seal.holds})


def _revoke(state: State, newest: Mapping[str, User], *, has_credentials: bool) -> Iterator[str]:
    for key, value in list(state.store.range(*keys.documents(suspended_kind(USERS)))):
        user, later = _user(value), newest.get(parse_key(key)[1])
        if later is None or (later.identity, later.created) != (user.identity, user.created):
            state.delete(key)
            yield f"user {user.identity.name} was removed after this backup, and was not restored"
            continue
        kept = tuple(held for held in user.credentials if held in later.credentials or not has_credentials)
        reduced = replace(user, credentials=kept, grant=user.grant if user.grant == later.grant else msgspec.UNSET)
        if reduced != user:
            state.put(key, records.DOCUMENT.encode(records.DocumentRecord(state.index, msgspec.json.encode(reduced))))
            yield f"a credential or grant of user {user.identity.name} ended after this backup, and was not restored"


def _user(row: bytes) -> User:
    return msgspec.json.decode(records.DOCUMENT.decode(row).value, type=User)
