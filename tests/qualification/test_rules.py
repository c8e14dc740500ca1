"""The schedule, the checks and the measurements of scripts/qualify, without a deployment."""

import shutil
from itertools import islice

import pytest

from tests.mount.volume import ROOT
from tests.qualification import faults
from tests.qualification.applications import Git, Rsync, Sqlite
from tests.qualification.measurements import growth, pauses
from tests.qualification.planted_bugs import AT_RESTART, IN_REGIONS, ON_ONE_NODE
from tests.qualification.records import is_disrupted
from tests.qualification.schedule import rounds
from tests.qualification.writers import Appender, Closer, Maildir, Probe, Writer


def first_rounds(seed, count=70):
    return list(islice(rounds((faults.NODE, faults.STORAGE), "abc", "a", seed), count))


def test_a_seed_determines_the_rounds():
    assert first_rounds(1) == first_rounds(1) != first_rounds(2)


def test_every_fault_occurs_before_any_repeats():
    assert {entry.faults[0] for entry in first_rounds(1, len(faults.NODE))} == set(faults.NODE)


def test_a_spared_node_has_faults_but_is_never_killed():
    assert {entry.faults[0].kills for entry in first_rounds(1) if entry.node == "a"} == {False}


@pytest.mark.parametrize("kind", [Writer, Closer, Appender, Probe, Maildir, Rsync, Git, Sqlite])
def test_a_program_detects_the_loss_of_its_last_step(tmp_path, kind):
    program = kind(tmp_path, "a")
    program.directory.parent.mkdir(parents=True)
    program.scratch.parent.mkdir()
    program.prepare()
    for number in (1, 2, 3):
        shutil.copytree(program.directory, tmp_path / f"before-{number}", symlinks=True)
        program.step(number)
        program.record.add("acknowledged", step=number)
    assert list(program.verify(program.directory)) == []
    assert "lost" in dict(program.verify(tmp_path / "before-3"))


OUTAGE = {"kind": "kill", "scope": "node", "time": 100, "ended": 125, "hosts": ["a"], "disrupts": ["a"]}


@pytest.mark.parametrize(
    ("host", "start", "end", "expected"),
    [("a", 90, 101, True), ("a", 130, 131, True), ("b", 110, 111, False), ("a", 90, 99, False), ("a", 200, 201, False)],
)
def test_a_fault_explains_only_errors_on_its_host_and_at_its_time(host, start, end, expected):
    assert is_disrupted([OUTAGE], host, start, end) is expected


def test_a_pause_counts_from_the_failure_on_the_surviving_mounts():
    assert pauses([OUTAGE], {"a": [99, 130], "b": [50, 99, 104, 105], "c": [99, 101]}) == {"kill": [4]}


def test_growth_omits_a_group_that_started_after_the_second_quarter():
    samples = [{"process": "a group", "pid": 1, "time": at, "memory_mib": 80, "descriptors": 9} for at in range(100)]
    samples += [sample | {"pid": 2, "memory_mib": 200} for sample in samples[60:]]
    assert growth(samples)["a group"]["memory_mib"] == [80, 80]


def test_growth_compares_the_second_quarter_with_the_last():
    samples = [{"process": "a mount", "pid": 1, "time": at, "memory_mib": at, "descriptors": 9} for at in range(100)]
    assert growth(samples) == {"a mount": {"restarted": False, "memory_mib": [37, 87], "descriptors": [9, 9]}}


@pytest.mark.parametrize("bug", [*ON_ONE_NODE, *IN_REGIONS, *AT_RESTART], ids=lambda bug: bug.check)
def test_a_planted_bug_applies_to_the_current_source(bug):
    source = (ROOT / bug.module).read_text()
    assert source.count(bug.old) == 1
    compile(source.replace(bug.old, bug.new), bug.module, "exec")
