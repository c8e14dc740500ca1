"""The merging of a user's copies."""

from itertools import permutations

from dwd.model.identity import Identity, Role
from dwd.model.user import Credential, Grant, User
from dwd.model.user_merge import account_id, is_conflict, merge, part_ids

ANN = Identity("ann", 1, 1, (), Role.USER)
FIRST, SECOND, THIRD = (Credential(name, b"", b"", "", 0, 100) for name in "abc")
SHORT, LONG = Grant(0, 10, "short"), Grant(0, 20, "long")


def test_the_result_does_not_depend_on_the_order():
    copies = (User(ANN, 0, (FIRST, SECOND), LONG), User(ANN, 0, (FIRST, THIRD), SHORT), User(ANN, 0))
    revoked = part_ids(User(ANN, 0, (FIRST,)), 0) - part_ids(User(ANN, 0), 0)
    for first, second, third in permutations(copies):
        merged = merge(merge(first, second, revoked, 0), third, revoked, 0)
        assert (set(merged.credentials), merged.grant) == ({SECOND, THIRD}, SHORT)


def test_a_new_account_inherits_nothing_from_its_namesake():
    old, new = User(ANN, 0, (FIRST,), LONG), User(ANN, 5, (SECOND,))
    assert is_conflict(old, new, ())
    assert merge(old, new, (), 0) == old
    assert merge(old, new, {account_id(old)}, 0) == merge(new, old, {account_id(old)}, 0) == new


def test_an_expired_credential_does_not_return():
    assert merge(User(ANN, 0), User(ANN, 0, (FIRST,)), (), 100) == User(ANN, 0)
