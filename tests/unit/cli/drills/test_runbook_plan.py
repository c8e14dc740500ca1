"""Reading and validating runbooks, conditions, and the bounded history."""

import re
from pathlib import Path

import pytest

from dwd.cli.drills.runbook_plan import SHIPPED, load_runbook, plan_runbook
from dwd.model.errors import BadConfig
from dwd.operations.backup.core.drill_plan import runbook_for, with_outcome
from dwd.operations.backup.core.runbook import given_values, with_defaults
from dwd.operations.backup.io.run_records import drill_records, list_drills
from dwd.wire.admin.drills import SCENARIOS, DrillReport

_PARAMETERS = "[parameters]\none = { default = '1' }\nmany = { default = [], multiple = true }\n"


@pytest.fixture
def plan(tmp_path):
    def planned(step, *settings, encoding="utf-8"):
        path = tmp_path / "book.toml"
        path.write_bytes(f"{_PARAMETERS}[[steps]]\nrun = 'status'\n[[steps]]\nname = 'x'\n{step}\n".encode(encoding))
        file = load_runbook(path)
        return plan_runbook(file, with_defaults(file.runbook, given_values(file.runbook, settings)), Path("/d")).steps[
            1
        ]

    return planned


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_each_scenario_has_a_valid_runbook(scenario):
    file = load_runbook(SHIPPED / f"{runbook_for(scenario)}.toml")
    required = [f"{name}=1" for name, parameter in file.runbook.parameters.items() if parameter.default is None]
    plan_runbook(file, with_defaults(file.runbook, given_values(file.runbook, required)), Path("/d"))


@pytest.mark.parametrize(
    ("step", "cause"),
    [
        ("run = 'rm -rf /'", "not a dwd command"),
        ("run = 'status --nope'", "unrecognized arguments"),
        ("run = 'status --help'", "help"),
        ("run = 'brick remove x'", "invalid int"),
        ("run = 'brick remove {two}'", "{two} is not declared"),
        ("run = 'status --{one}'", "option's name"),
        ("run = 'recover --brick {many}'", "write --brick={many}"),
        ("run = 'runbook run other'", "another runbook"),
        ("run = 'stop'\nwait = '1m'", "must be read-only"),
        ("run = 'status'\nskip_if = { run = 'backup create /b' }", "must be read-only"),
        ("run = 'status'\nwait = 'long'", "not a valid duration"),
        ("run = 'status'\nfield = 'healing.colour'\nequals = 1", "no field colour"),
        ("run = 'status'\nfield = 'state'", "a condition needs"),
        ("run = 'status'\nequal = 1", "unknown field"),
        ("run = 'user add ann --uid 1'\nshow = ['token']", "secret"),
        ("run = 'token create'\nshow = ['token']", "secret"),
    ],
)
def test_an_error_names_the_step(plan, step, cause):
    with pytest.raises(BadConfig, match=rf"book.toml: step 2 \(x\): .*{re.escape(cause)}"):
        plan(step)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_values_are_never_split_or_expanded(plan, encoding):
    step = plan("run = 'dwd recover --brick={many}'\r", "many=a b", "many=$(x) {one}", encoding=encoding)
    assert step.command.arguments[-3:] == ("--yes", "--brick=a b", "--brick=$(x) {one}")
    assert step.destructive


def test_a_value_cannot_become_an_option(plan):
    with pytest.raises(BadConfig, match="taken for an option"):
        plan("run = 'node transfer {one}'", "one=--wide")


@pytest.mark.parametrize("token", ["--token={one}", "--token {one}", "--token sesame"])
def test_a_token_is_masked_without_being_declared_secret(plan, token):
    assert "sesame" not in plan(f"run = 'join --name n --listen a:1 {token}'", "one=sesame").command.shown


@pytest.mark.parametrize(
    ("test", "row", "holds"),
    [
        ("equals = 3", "1", True),
        ("not_equals = 3", "1", False),
        ("not_equals = 3", "2", False),
        ("at_least = 2\nat_most = 3", "1", True),
        ("at_least = 4", "1", False),
        ("exists = false", "2", True),
    ],
)
def test_conditions_compare_a_field_of_the_selected_row(plan, test, row, holds):
    step = plan(f"run = 'node ls'\nfield = 'nodes[id={{one}}].lag'\n{test}", f"one={row}")
    assert step.command.condition.holds({"nodes": [{"id": 1, "lag": 3}]}) == holds


def test_history_is_bounded_per_scenario_and_survives_a_damaged_record(tmp_path):
    records = drill_records(tmp_path)
    with records.locked(""):
        for scenario in ["site", *["brick"] * 30]:
            id_ = records.next_id()
            records.put(id_, DrillReport(id=id_, scenario=scenario, outcome="passed", started=0))
        records.prune()
    (records.directory / "31.json").write_text("{")
    listed = list_drills(tmp_path)
    assert [int(row.id) for row in listed.drills] == [1, *range(7, 31)]
    assert "31.json is damaged" in listed.warnings[0]


def test_drill_outcomes_reflect_risks_lost_writes_and_strictness():
    def outcome(*, strict=False, **fields):
        return with_outcome(
            DrillReport(id="1", scenario="node", outcome="failed", started=0, **fields), strict=strict
        ).outcome

    assert outcome(rpo_seconds=0, rpo_target_seconds=0) == "passed"
    assert outcome(volume_risks=("one node",)) == "scratch-only"
    assert outcome(volume_risks=("one node",), strict=True) == outcome(writes_lost=1) == "failed"


def test_a_step_may_use_an_alias(plan):
    with pytest.raises(BadConfig, match=r"required: ID .*dwd brick remove"):
        plan("run = 'brick delete'")
    plan("run = 'brick list'")
