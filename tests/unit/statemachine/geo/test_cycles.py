"""Every walk along links ends, whatever the rows are: in a mixture a directory may lie in itself."""

import errno

import pytest

from dwd.maintenance.core import conversion_plan
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber
from dwd.statemachine.geo import realms
from dwd.statemachine.namespace import locate, policies, tree
from dwd.statemachine.schema import merge_rows
from dwd.statemachine.schema.commands import RemoveDirectory
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore
from tests.unit.statemachine.geo.merging_sites import DIRECTORY, make, sites

A, B, C = map(InodeNumber, range(2, 5))


@pytest.fixture
def state(monkeypatch: pytest.MonkeyPatch) -> State:
    """A and B lie in each other, C in the root. Who reads on and on fails."""
    (site,) = sites(1)
    make(site, b"b", 1, DIRECTORY, make(site, b"a", 1, DIRECTORY))
    make(site, b"c", 1, DIRECTORY)
    site.state.put_entry(B, b"a", site.state.change(site.state.inode(A), parent=B))
    left, get = list(range(1000)), MemoryStore.get
    monkeypatch.setattr(MemoryStore, "get", lambda store, key: (left.pop(), get(store, key))[1])
    return site.state


def test_directories_that_are_one_with_each_other(state: State) -> None:
    """Or with itself, as an older version may have left it."""
    for number, into in ((A, B), (B, A), (C, C)):
        merge_rows.put_merged(state, number, into)
    assert [merge_rows.directory_of(state, number) for number in (A, C)] == [B, C]


def test_directories_that_lie_in_each_other(state: State) -> None:
    """Nothing is moved there, and no realm is made of them."""
    with pytest.raises(NamespaceRefusal) as moved:
        tree.check_no_cycle(state, state.inode(C), B)
    with pytest.raises(NamespaceRefusal) as made:
        realms.inhabitants(state, state.inode(A))
    assert (moved.value.number, made.value.number) == (errno.EINVAL, errno.EXDEV)
    assert policies.ruler(state, B).number == ROOT
    assert not conversion_plan.reaches(state, C, B)
    assert locate.paths(state, [B]) == {B: b"/?/a/b"}


def test_a_deep_tree_that_was_removed_is_there_again() -> None:
    """However deep: `apply` must not run out of stack."""
    eu, us = sites(2)
    chain = [ROOT]
    for _ in range(520):
        chain.append(make(eu, b"d", 1, DIRECTORY, chain[-1]))
    us.fetch(eu, 1)
    for parent in reversed(chain[:-1]):
        eu.do(RemoveDirectory(parent, b"d"), 1000)
    made = make(us, b"f", 10_000, parent=chain[-1])
    eu.fetch(us, 10_000)
    assert locate.paths(eu.state, [made]) == {made: b"/d" * 520 + b"/f"}
