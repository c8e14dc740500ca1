"""No history of mounts with leases breaks a promise; and they come to all that could."""

import os
import subprocess
import sys
from collections import Counter

import pytest

from tests.lease_simulation.cli import story
from tests.lease_simulation.history import History
from tests.lease_simulation.simulation import live
from tests.simulation.mutating import ROOT

_SEEDS = range(40)
_SEEDS_MAX = range(400)  # other code lives through other histories, which may take longer to come to everything
_FOUND = {
    11261: "a leader that had not applied a lease yet gave another number to what was made under it",
    12104: "the answer to a store brought back the link of a file that was removed meanwhile",
    201070: "bytes whose answer was late were read over those that another mount wrote behind the fence",
    202917: "a file whose removal was fenced came back without its bytes, and nobody was told",
    450708: "the bytes of a file whose making was fenced told of it as ESTALE, in the place of that loss",
}
_FOUND_BRIEF = {
    2021121: "behind a new connection a listing's older inode was cached, for the answer to a store had not been",
    2073546: "a page showed a file's second name without the bytes that a recall had sent meanwhile",
}
_WANTED = {
    *("read leases", "write leases", "answers from cache", "changes foreseen", "closes held back", "fsyncs"),
    *("RecallLeases", "ReturnLeases", "RevokeLeases", "commands that met a lease", "commands logged twice"),
    *("fenced commands", "writes lost", "writes that landed late", "kills", "renames behind bytes held back"),
    *("losses reported", "changes lost by a kill", "calls given up"),
    *("mounts that stood still", "nodes that stood still", "connections that stood still", "connections lost"),
    *("daemons restarted", "elections", "forwards lost or doubled"),
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2, 8))
def test_promises_hold(seed: int) -> None:
    """A few of the histories of the long run."""
    live(seed, History())


@pytest.mark.slow
@pytest.mark.long
def test_promises_hold_where_everything_happens() -> None:
    """A simulation that never fences anybody would prove nothing of fences."""
    reached = Counter[str]()
    for seed in _SEEDS_MAX:
        if seed not in _SEEDS and not _WANTED - reached.keys():
            break
        history = History()
        try:
            live(seed, history)
        except Exception as failure:
            failure.add_note(f"scripts/sim_leases --seeds {seed} --story")
            raise
        reached += history.reached
    assert not _WANTED - reached.keys()


@pytest.mark.slow
@pytest.mark.parametrize("seed", _FOUND, ids=list(_FOUND.values()))
def test_what_was_found_stays_mended(seed: int) -> None:
    """As long as the seed lives through the same history."""
    live(seed, History())


@pytest.mark.slow
@pytest.mark.parametrize("seed", _FOUND_BRIEF, ids=list(_FOUND_BRIEF.values()))
def test_what_brief_ones_found_stays_mended(seed: int) -> None:
    """Likewise."""
    live(seed, History(), is_brief=True)


@pytest.mark.slow
def test_a_seed_decides_everything() -> None:
    """Also in another process, whose hashes are others."""
    history = History()
    live(1, history)
    command = (sys.executable, "-m", "tests.lease_simulation.cli", "--seeds", "1", "--story")
    other = {**os.environ, "PYTHONHASHSEED": "random"}
    assert subprocess.check_output(command, cwd=ROOT, env=other, text=True, timeout=120).startswith(story(history))
