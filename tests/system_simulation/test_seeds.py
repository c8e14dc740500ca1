"""`scripts/simulate`: fixed and new seeds, replay, reduction, and the bugs that seeds must find."""

import importlib.util
import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.sizes import size
from tests.system_simulation import cli
from tests.system_simulation.plan import KINDS, TOPOLOGIES, choose
from tests.system_simulation.reduction import reduce
from tests.system_simulation.reverts import REVERTS
from tests.system_simulation.runner import Outcome

pytestmark = [pytest.mark.slow, pytest.mark.duration(90)]

_HERE = Path(__file__).parent
_SEEDS = {"single": 21933, "three": 5189, "five": 15344, "regions": 28145}
# The seed at which the search for each reverted fix begins, because it has noticed the bug before
_CAUGHT = {"5856b1d9": 33147, "ef501d93": 25499, "f3990373": 452, "f9ceb298": 21, "4b800683": 208, "7a7b5637": 442}


def _run(*arguments):
    command = [sys.executable, "-m", "tests.system_simulation.cli", "--jobs", "1", *map(str, arguments)]
    return subprocess.run(command, cwd=_HERE.parents[1], capture_output=True, text=True, check=False)


def _outcomes(*arguments):
    done = _run("--json", *arguments)
    assert done.stdout, done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


def _search(commit):
    return "--revert", commit, "--seeds", f"{_CAUGHT[commit]}..{1 << 32}", "--minutes", 30, "--first"


def _require_passed(outcome):
    assert not outcome["rule"], "\n".join((*outcome["history"][-100:], outcome["replay"]))
    assert outcome["reached"]["operations"]


@pytest.mark.parametrize("topology", ["single", "regions", pytest.param("five", marks=pytest.mark.long)])
def test_a_fixed_seed_breaks_no_rule(topology):
    (outcome,) = _outcomes("--seeds", _SEEDS[topology], "--topology", topology)
    _require_passed(outcome)


@pytest.mark.parametrize("topology", ["three", pytest.param("regions", marks=pytest.mark.long)])
def test_a_seed_gives_the_same_trace_in_two_processes(topology):
    first, second = (_outcomes("--seeds", _SEEDS[topology], "--topology", topology, "--trace")[0] for _ in range(2))
    _require_passed(first)
    assert first["history"] == second["history"]
    assert first["digest"] == second["digest"]


@pytest.mark.long
def test_new_seeds_break_no_rule():
    for outcome in _outcomes("--minutes", size(0.0, 30.0, "DWFS_TEST_SIMULATE_MINUTES")):
        _require_passed(outcome)


def test_seeds_choose_every_deployment_feature_and_fault():
    plans = [choose(seed) for seed in range(300)]
    assert {plan.topology for plan in plans} == set(TOPOLOGIES)
    assert {step.kind for plan in plans for step in plan.steps} == set(KINDS)
    for name in vars(plans[0]):
        assert len({getattr(plan, name) for plan in plans}) > 1, name


def test_reduction_keeps_only_the_steps_that_break_the_same_rule():
    def run(plan):
        numbers = {step.number for step in plan.steps}
        return Outcome(plan.seed, "first" if {2, 7} <= numbers else "second" if 3 in numbers else "")

    plan = next(plan for plan in map(choose, range(100)) if len(plan.steps) > 9)
    reduced, failure = reduce(plan, run(plan), run)
    assert [step.number for step in reduced.steps] == [2, 7]
    assert failure.rule == "first"


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("--seeds 5..1", "ascending ranges"),
        ("--seeds x", "ascending ranges"),
        ("--seeds 0..4000000000 --steps 99", "has only the steps"),
        ("--seeds 1 --minutes 0", "greater than 0"),
        ("--seeds 1..50 --topology single --with promote", "seeds matches"),
    ],
)
def test_bad_options_are_refused_with_their_cause(words, cause, capsys):
    with pytest.raises(SystemExit, match="2"):
        cli.main([*words.split(), "--plan"])
    assert cause in capsys.readouterr().err


def test_new_seeds_do_not_come_from_the_simulated_randomness(monkeypatch, capsys):
    monkeypatch.setattr("os.urandom", bytes)
    for _ in range(2):
        cli.main(["--minutes", "1", "--plan", "--json"])
    assert len({json.loads(line)["seed"] for line in capsys.readouterr().out.splitlines()}) == 2


def test_every_revert_still_applies():
    for module, fixed, _ in (edit for edits in REVERTS.values() for edit in edits):
        assert Path(importlib.util.find_spec(module).origin).read_text(encoding="utf-8").count(fixed) == 1, module


@pytest.mark.long
@pytest.mark.parametrize("commit", _CAUGHT)
def test_a_seed_notices_that_a_fix_is_undone(commit):
    outcome = _outcomes(*_search(commit))[-1]
    assert outcome["rule"] not in {"", "no crash", "simulator"}, outcome["violation"]
    _require_passed(_outcomes("--seeds", outcome["seed"])[0])


def test_a_failure_prints_its_history_and_the_command_for_its_steps(capsys):
    failure = Outcome(_SEEDS["single"], "locks exclude", "two holders", lines=[(False, "a fault"), (True, "a detail")])
    cli._report(choose(failure.seed).only([1, 3]), failure, cli._parser().parse_args([]))
    output = capsys.readouterr().out
    assert "\na fault\n" in output
    assert "a detail" not in output
    assert (
        f"locks exclude: two holders\n  replay: scripts/simulate --seeds {failure.seed} --steps 1,3 --trace" in output
    )


@pytest.mark.long
def test_the_printed_command_replays_a_failure():
    done = _run(*_search("f9ceb298"))
    assert done.returncode == 1, done.stderr
    assert "BEGIN step" in done.stdout
    assert "VIOLATION (protection returns)" in done.stdout
    _, _, script, *arguments = next(line for line in done.stdout.splitlines() if "replay:" in line).split(" ")[1:]
    verdict = next(line for line in done.stdout.splitlines() if "FAILED" in line)
    assert script == "scripts/simulate"
    assert _outcomes(*arguments)[0]["digest"] == verdict.split()[-1]
