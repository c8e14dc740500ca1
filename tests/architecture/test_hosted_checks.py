"""The site of the manual, the hosted workflow and its security audit."""

import json
import re

import pytest
import yaml

from tests.gateway.harness import program
from tests.mount.volume import ROOT, run

pytestmark = pytest.mark.slow
WORKFLOW = ROOT / ".github/workflows/ci.yml"


def test_every_page_is_searchable_and_the_site_needs_no_other_host(tmp_path):
    run(ROOT / "scripts/manual", tmp_path, timeout=600)
    indexed = {entry["location"] for entry in json.loads((tmp_path / "search/search_index.json").read_text())["docs"]}
    assert {str(page.relative_to(ROOT / "docs").with_suffix(".html")) for page in ROOT.glob("docs/*/*.md")} <= indexed
    assert not re.search(r'<(script|link)[^>]*"(https?:)?//', (tmp_path / "index.html").read_text())
    assert run(ROOT / "scripts/manual", tmp_path, check=False).returncode == 2  # MkDocs would empty the directory


def test_the_workflow_runs_each_check_on_changes_and_daily():
    workflow = yaml.safe_load(WORKFLOW.read_text())
    assert workflow[True].keys() == {"push", "pull_request", "schedule", "workflow_dispatch"}  # YAML reads `on` as true
    commands = [job["command"].split()[-1] for job in workflow["jobs"]["check"]["strategy"]["matrix"]["include"]]
    assert commands == [".ci/run", "scripts/audit_deployment", "scripts/scan_dependencies"]


def test_the_workflow_runs_the_long_tests_of_every_area_daily():
    job = yaml.safe_load(WORKFLOW.read_text())["jobs"]["long"]
    areas = {path.relative_to(ROOT).parts[1] for path in ROOT.glob("tests/**/test_*.py")}
    assert set(job["strategy"]["matrix"]["area"]) == areas
    assert "github.event_name == 'schedule'" in job["if"]
    assert job["steps"][-1]["run"] == "scripts/test --long -ra ${{ matrix.area }}"


@pytest.mark.long
def test_the_workflow_passes_actionlint():
    assert run(program("actionlint"), WORKFLOW).stdout == ""


@pytest.mark.long
@pytest.mark.mount
@pytest.mark.parametrize(("severity", "status"), [("high", 0), ("low", 1)])
def test_the_audit_of_the_test_deployment_decides_the_exit_code(severity, status):
    done = run(ROOT / "scripts/audit_deployment", "--fail-on", severity, check=False)
    assert (done.returncode, "drill-age" in done.stdout) == (status, True), done
