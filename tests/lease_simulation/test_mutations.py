"""The simulation or a unit test catches every bug that is injected into the lease protocol."""

from contextlib import nullcontext
from pathlib import Path

import pytest

from tests.harness.sizes import sampled
from tests.lease_simulation.mutations import ALL, mutated
from tests.lease_simulation.simulation import RULE, run_seed
from tests.simulation.mutation import Mutation
from tests.simulation.mutation_runner import copy, mutate, run_tests
from tests.system_simulation.scripted import simulated

_LINES = Path(__file__).with_name("caught.txt").read_text(encoding="utf-8").splitlines()
_CAUGHT = dict(line.split(" | ") for line in _LINES if not line.startswith("#"))
_SIMULATED = [mutation for mutation in ALL if _CAUGHT[mutation.name][0].isdecimal()]
_UNIT_TESTED = [mutation for mutation in ALL if mutation not in _SIMULATED]
_SEEDS = range(40)  # fallback for when the recorded seed no longer produces the same history


@simulated
def simulate(seed: int, script: str, mutation: Mutation | None) -> None:
    with mutated(mutation) if mutation else nullcontext():
        run_seed(seed, script=script)


@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_mutation_applies(mutation: Mutation) -> None:
    """The text that a mutation replaces occurs once, in a function whose code can be swapped."""
    with mutated(mutation):
        pass


@pytest.mark.slow
@pytest.mark.parametrize("mutation", sampled(_SIMULATED, every=40), ids=lambda mutation: mutation.name)
def test_mutation_is_caught(mutation: Mutation) -> None:
    """The seed must pass on unmodified code, which makes it a regression test for any defect that it once found."""
    recorded, _, script = _CAUGHT[mutation.name].partition(" ")
    for seed in (int(recorded), *_SEEDS):
        try:
            simulate(seed=seed, script=script, mutation=mutation)
        except pytest.fail.Exception as failure:
            if not str(failure).startswith(RULE):
                raise  # the patch itself fails
            simulate(seed=seed, script=script, mutation=None)
            return
    pytest.fail("the mutation was not caught")


@pytest.mark.long
@pytest.mark.parametrize("mutation", _UNIT_TESTED, ids=lambda mutation: mutation.name)
def test_mutation_is_caught_by_its_unit_test(mutation: Mutation, tmp_path: Path) -> None:
    copy(tmp_path, ("dwd", "dwfs", "tests"))
    assert run_tests(tmp_path, _CAUGHT[mutation.name]) is None
    mutate(mutation, tmp_path)
    assert run_tests(tmp_path, _CAUGHT[mutation.name]) is not None
