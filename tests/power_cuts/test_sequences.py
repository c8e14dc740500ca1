"""After a power cut at any point, a node starts, fsck is clean, and all synced operations are present."""

import shutil

import pytest

from tests.harness.seeds import seed_of_run
from tests.harness.sizes import size
from tests.power_cuts.runner import pairs, run_jobs, scenario_outcome, triples
from tests.power_cuts.scenarios import SCENARIOS
from tests.power_cuts.trial import ENCRYPTED_VARIABLE

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler: apt-get install gcc"),
]
_SCENARIO_RESTARTS = size(5, 40)
_PAIRS = size(2, 108, "DWFS_TEST_CUTS_PAIRS")  # of 540
_TRIPLES = size(1, 24)
_SCENARIO_EVERY = size(101, 1)  # one cut point in this many is tried, plus the first of each kind
_SEED = seed_of_run("DWFS_TEST_CUTS_SEED")


def test_random_pairs_survive_every_cut() -> None:
    """The first operation may be synced, and the second always is. Each long run samples different pairs."""
    outcome = run_jobs(pairs(_SEED, _PAIRS))
    assert not outcome.losses, (f"DWFS_TEST_CUTS_SEED={_SEED}", outcome.losses[:10])
    assert outcome.sequences == _PAIRS
    assert outcome.restarts > 2 * outcome.sequences


@pytest.mark.long
def test_random_pairs_survive_every_cut_on_an_encrypted_volume(monkeypatch) -> None:
    monkeypatch.setenv(ENCRYPTED_VARIABLE, "1")
    outcome = run_jobs(pairs(_SEED, _PAIRS))
    assert not outcome.losses, (f"DWFS_TEST_CUTS_SEED={_SEED}", outcome.losses[:10])
    assert outcome.restarts > 2 * outcome.sequences


@pytest.mark.long
def test_random_triples_survive_every_cut() -> None:
    """Each long run samples different triples, and a failure prints the seed."""
    outcome = run_jobs(triples(_SEED, _TRIPLES))
    assert not outcome.losses, (f"scripts/power_cuts --seeds {_SEED}..{_SEED} --triples", outcome.losses[:10])
    assert outcome.sequences == _TRIPLES


@pytest.mark.long
@pytest.mark.parametrize("name", SCENARIOS)
def test_every_lifecycle_scenario_survives_power_cuts(name: str) -> None:
    """A few cuts of each kind are tried. scripts/power_cuts tries more."""
    outcome = scenario_outcome(name, 0, _SCENARIO_RESTARTS, every=_SCENARIO_EVERY)
    assert not outcome.losses, outcome.losses[:10]
    assert outcome.restarts >= min(_SCENARIO_RESTARTS, outcome.moments)
