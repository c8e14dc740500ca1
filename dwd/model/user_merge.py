"""The merging of a user's copies from several regions.

A user consists of immutable parts: the account, its credentials and its grant. The result is the union of the parts
without those that any region has revoked, so it depends neither on the order of messages nor on clocks.
"""

from collections.abc import Collection
from hashlib import sha256

import msgspec
from msgspec.structs import replace

from dwd.model.user import User, without_excess


def _id(*fields: object) -> str:
    return sha256(msgspec.msgpack.encode(fields)).hexdigest()[:24]


def account_id(user: User) -> str:
    """Return the id of an account. A user who is removed and added again has another one."""
    return _id(user.identity, user.created, user.scope or None)


def part_ids(user: User | None, now: float) -> set[str]:
    """Return the ids of the parts, except for expired credentials."""
    if user is None:
        return set()
    credentials = (_id(credential.access_key) for credential in user.credentials if credential.is_valid(now))
    return {account_id(user), *credentials, *([_id(user.grant)] if user.grant else [])}


def _without(user: User | None, revoked: Collection[str]) -> User | None:
    if user is None or account_id(user) in revoked:
        return None
    credentials = tuple(credential for credential in user.credentials if _id(credential.access_key) not in revoked)
    grant = user.grant if user.grant and _id(user.grant) not in revoked else msgspec.UNSET
    return replace(user, credentials=credentials, grant=grant)


def is_conflict(local: User | None, remote: User | None, revoked: Collection[str]) -> bool:
    """Return whether two regions have separately added users of one name."""
    return len({account_id(user) for user in (local, remote) if user and account_id(user) not in revoked}) > 1


def merge(local: User | None, remote: User | None, revoked: Collection[str], now: float) -> User | None:
    """Return the new local user. A conflict keeps the local one, and of two grants, the first to expire remains."""
    local, remote = _without(local, revoked), _without(remote, revoked)
    if local is None or remote is None or is_conflict(local, remote, revoked):
        return local or remote
    credentials = local.credentials
    if new := [held for held in remote.credentials if held not in credentials and held.is_valid(now)]:
        credentials = without_excess((*credentials, *new), now)
    grants = sorted(
        (user.grant for user in (local, remote) if user.grant), key=lambda grant: (grant.expires, _id(grant))
    )
    return replace(local, credentials=credentials, grant=grants[0] if grants else msgspec.UNSET)
