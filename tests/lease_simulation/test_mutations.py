"""The simulation or a unit test catches every bug that is injected into the lease protocol."""

from pathlib import Path

import pytest

from tests.harness.sizes import sampled
from tests.lease_simulation.cli import failure_of
from tests.lease_simulation.history import History, Violation
from tests.lease_simulation.mutations import ALL, mutated
from tests.simulation.mutation import Mutation
from tests.simulation.mutation_runner import copy, mutate, run_tests

_LINES = Path(__file__).with_name("caught.txt").read_text(encoding="utf-8").splitlines()
_CAUGHT = dict(line.split(" | ") for line in _LINES if not line.startswith("#"))
_SIMULATED = [mutation for mutation in ALL if _CAUGHT[mutation.name].isdecimal()]
_SCRIPTED = [mutation for mutation in ALL if mutation not in _SIMULATED]
_SEEDS = range(500)  # fallback for when the recorded seed no longer produces the same history


@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_mutation_applies(mutation: Mutation) -> None:
    """The text that a mutation replaces occurs once, in a function whose code can be swapped."""
    with mutated(mutation):
        pass


@pytest.mark.slow
@pytest.mark.parametrize("mutation", sampled(_SIMULATED, every=40), ids=lambda mutation: mutation.name)
def test_mutation_is_caught(mutation: Mutation) -> None:
    """The seed must pass on unmodified code, which makes it a regression test for any defect that it once found."""
    with mutated(mutation):
        failures = ((seed, failure_of(seed, History())) for seed in (int(_CAUGHT[mutation.name]), *_SEEDS))
        seed, failure = next((failure for failure in failures if failure[1] is not None), (0, None))
    assert isinstance(failure, Violation), f"the mutation was not caught, or the patch itself fails: {failure!r}"
    assert failure_of(seed, History()) is None, f"scripts/sim_leases --seeds {seed} --story"


@pytest.mark.long
@pytest.mark.parametrize("mutation", _SCRIPTED, ids=lambda mutation: mutation.name)
def test_mutation_is_caught_by_its_unit_test(mutation: Mutation, tmp_path: Path) -> None:
    copy(tmp_path, ("dwd", "dwfs", "tests"))
    assert run_tests(tmp_path, _CAUGHT[mutation.name]) is None
    mutate(mutation, tmp_path)
    assert run_tests(tmp_path, _CAUGHT[mutation.name]) is not None
