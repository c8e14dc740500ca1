"""After a power cut at any moment a node starts, fsck finds nothing, and what was synced is there."""

import os
import shutil
import time

import pytest

from tests.harness.sizes import size
from tests.power_cuts.lives import LIVES
from tests.power_cuts.running import life_outcome, pairs, together, triples
from tests.power_cuts.trial import ENCRYPTED_VARIABLE

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler: apt-get install gcc"),
]
_LIFE_RESTARTS = size(5, 40)
_PAIRS = size(4, 108, "DWFS_TEST_CUTS_PAIRS")  # of 540
_TRIPLES = size(1, 24)
_LIFE_EVERY = size(101, 1)  # one moment in so many is cut, and the first of each kind
_SEED = int(os.environ.get("DWFS_TEST_CUTS_SEED", time.time_ns() & 0xFFFF_FFFF))


def test_drawn_pairs_survive_every_cut() -> None:
    """Pairs of core operations, the first synced or not, the second synced; other ones in every run."""
    outcome = together(pairs(_SEED, _PAIRS))
    assert not outcome.losses, (f"DWFS_TEST_CUTS_SEED={_SEED}", outcome.losses[:10])
    assert outcome.sequences == _PAIRS
    assert outcome.restarts > 2 * outcome.sequences


def test_drawn_pairs_survive_every_cut_on_an_encrypted_volume(monkeypatch) -> None:
    monkeypatch.setenv(ENCRYPTED_VARIABLE, "1")
    outcome = together(pairs(_SEED, _PAIRS))
    assert not outcome.losses, (f"DWFS_TEST_CUTS_SEED={_SEED}", outcome.losses[:10])
    assert outcome.restarts > 2 * outcome.sequences


def test_drawn_triples_survive_every_cut() -> None:
    """Other ones in every run; the seed is shown when one fails."""
    outcome = together(triples(_SEED, _TRIPLES))
    assert not outcome.losses, (f"scripts/power_cuts --seeds {_SEED}..{_SEED} --triples", outcome.losses[:10])
    assert outcome.sequences == _TRIPLES


@pytest.mark.parametrize("name", LIVES)
def test_every_part_of_a_volume_s_life_survives_cuts(name: str) -> None:
    """Some cuts of every kind of moment; scripts/power_cuts tries more."""
    outcome = life_outcome(name, 0, _LIFE_RESTARTS, every=_LIFE_EVERY)
    assert not outcome.losses, outcome.losses[:10]
    assert outcome.restarts >= min(_LIFE_RESTARTS, outcome.moments)
