"""`dwfs bench`."""

import json
import os
import random

import pytest

from dwfs.bench.comparison import compare
from tests.mount.conftest import volumes  # noqa: F401 - fixture
from tests.mount.volume import dwfs


def noisy(rng, rate, sigma):
    return [rate * rng.lognormvariate(0, sigma) for _ in range(7)]


@pytest.mark.parametrize(
    ("factor", "sigma", "least", "most"), [(1, 0.02, 0, 0), (1, 0.3, 0, 3), (0.7, 0.02, 200, 200), (0.7, 0.3, 0, 30)]
)
def test_only_a_drop_beyond_the_noise_is_a_regression(factor, sigma, least, most):
    rng = random.Random(1)
    rows = [compare("", "", noisy(rng, 100 * factor, sigma), noisy(rng, 100, sigma), 0.15) for _ in range(200)]
    assert least <= sum(row.verdict == "regression" for row in rows) <= most


@pytest.mark.mount
@pytest.mark.slow
@pytest.mark.long
def test_baselines_are_stored_by_tier_and_a_regression_fails(volumes, tmp_path):  # noqa: F811
    top = volumes().mount("--tier", "smb")
    command = ("bench", top, "--baselines", tmp_path, "--rounds", "3")
    first = json.loads(dwfs(*command, "--json").stdout)
    assert (first["tier"], first["saved"], {row["verdict"] for row in first["rows"]}) == ("smb", True, {"new"})
    baseline = json.loads((tmp_path / "smb.json").read_text())
    baseline["samples"] = {name: [1e12 if name == "stat" else 1e-3] * 3 for name in baseline["samples"]}
    (tmp_path / "enterprise.json").write_text(json.dumps(baseline), encoding="utf-16")
    second = dwfs(*command, "--tier", "Enterprise", check=False)
    assert second.returncode == 1
    assert [line.split()[0] for line in second.stdout.splitlines() if line.endswith("regression")] == ["stat"]
    assert os.listdir(top) == []


@pytest.mark.slow
def test_bad_input_is_refused(tmp_path):
    (tmp_path / "smb.json").write_text("{")
    for arguments, message in (
        ((tmp_path / "absent",), "cannot create files"),
        ((tmp_path, "--tier", "smb"), "is not a baseline"),
        ((tmp_path, "--threshold", "nan"), "must be a percentage"),
    ):
        done = dwfs("bench", *arguments, "--baselines", tmp_path, check=False)
        assert (done.returncode, message in done.stderr) == (3, True)
