"""scripts/qualify accepts the product, and catches a planted bug with each of its checks."""

import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.mount.volume import ROOT
from tests.qualification.installations import CURRENT, install
from tests.qualification.planted_bugs import AT_RESTART, IN_REGIONS, ON_ONE_NODE

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.skipif(os.geteuid() != 0, reason="requires root")]


@pytest.fixture(scope="module")
def directory():
    with tempfile.TemporaryDirectory(prefix="dwq-test-", dir="/var/tmp") as name:
        Path(name).chmod(0o755)
        artifacts = os.environ.get("DWFS_TEST_ARTIFACTS")
        install(Path(name), Path(artifacts).resolve() if artifacts else None)
        yield Path(name)


def qualify(directory, *arguments, bugs=()):
    """Run one round of faults, and return the exit status and the violations."""
    packages = next((directory / CURRENT).glob("lib/*/site-packages"))
    originals = {packages / bug.module: (packages / bug.module).read_text() for bug in bugs}
    options = ("--json", "--minutes=0.01", "--seed=1", "--rate=0.5", "--directory", directory)
    try:
        for bug in bugs:
            bug.apply(packages)
        argv = [sys.executable, "-m", "tests.qualification.cli", *arguments, *options, "--installations", directory]
        process = subprocess.run(argv, cwd=ROOT, stdout=subprocess.PIPE, check=False)
    finally:
        for path, text in originals.items():
            path.write_text(text)
    return process.returncode, json.loads(process.stdout)["violations"]


def test_the_product_has_no_violation(directory):
    assert qualify(directory, "single", "--only", "restart_daemon", "lose_brick") == (0, [])


@pytest.mark.parametrize(
    ("deployment", "fault", "bugs"),
    [
        ("single", "lose_brick", ON_ONE_NODE),
        ("single", "restart_daemon", AT_RESTART),
        ("regions", "rotate_key", IN_REGIONS),
    ],
)
def test_each_check_catches_its_planted_bug(directory, deployment, fault, bugs):
    status, violations = qualify(directory, deployment, "--only", fault, "--settle=60", bugs=bugs)
    assert status == 1
    for bug in bugs:
        messages = [violation["message"] for violation in violations if violation["check"] == bug.check]
        assert any(re.search(bug.report, message) for message in messages), (bug.check, violations)
