"""Every known Raft bug that is injected into a copy of the core is caught."""

from pathlib import Path

import pytest

from tests.harness.sizes import sampled
from tests.simulation.follower_lease_mutations import FOLLOWER_LEASES
from tests.simulation.mutation import Mutation
from tests.simulation.mutation_runner import CAUGHT, ROOT, catch, find_target_file, row
from tests.simulation.mutations import ALL

MUTATIONS = (*ALL, *FOLLOWER_LEASES)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_mutation_applies(mutation: Mutation) -> None:
    """The text that a mutation replaces occurs exactly once. Otherwise the mutation would prove nothing."""
    for edit in mutation.edits:
        find_target_file(edit, ROOT)


@pytest.mark.slow
@pytest.mark.parametrize("mutation", sampled(MUTATIONS, every=40), ids=lambda mutation: mutation.name)
def test_mutation_is_caught(mutation: Mutation, tmp_path: Path) -> None:
    """The simulator or the core's unit tests fail with this bug."""
    caught = catch(mutation, tmp_path)
    print(row(mutation, caught))  # noqa: T201  # a row of the table in docs/development/testing.md
    assert caught.by
    if CAUGHT.get(mutation.name) != caught.place:
        print(f"for caught.txt: {mutation.name} | {caught.place}")  # noqa: T201  # recording it speeds up the next run
