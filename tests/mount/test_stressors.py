"""Short runs of Debian's file system stress tools on a mount. scripts/conformance runs them for longer."""

from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from tests.conformance.outcomes import open_outcomes
from tests.conformance.results import Result
from tests.conformance.suites import Task, run_dbench, run_fio, run_stress_ng, stressors
from tests.harness.sizes import LONG, size
from tests.mount.volume import Volume

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]

_RUNS_MIN: Final[dict[Callable[[Task], Result], int]] = {run_stress_ng: size(5, 40), run_dbench: 100, run_fio: 6}
_TOO_LONG: Final = {"dentry", "link", "symlink"}  # they create and remove thousands of names before checking the time
_SAMPLE: Final = {"dir", "hdd", "lockf", "rename", "xattr"}  # for the default run
_SUITES: Final = [run_stress_ng, run_dbench, pytest.param(run_fio, marks=pytest.mark.long)]


@pytest.mark.parametrize("suite", _SUITES, ids=lambda suite: suite.__name__)
def test_a_stressor_finds_nothing(volume: Volume, tmp_path: Path, suite: Callable[[Task], Result]) -> None:
    """Each tool verifies its own results. It must do some work, and the volume must be intact afterward."""
    only = tuple(name for name in stressors(tmp_path) if name not in _TOO_LONG and (LONG or name in _SAMPLE))
    task = Task(
        place=volume.path,
        directory=tmp_path,
        scratch=tmp_path,
        only=only,
        seconds=1,
        seed=1,
        log=print,
        outcomes=open_outcomes(None, suite.__name__, "this"),
    )
    result = suite(task)
    assert not result.failed, "\n".join(result.lines())
    assert result.run >= _RUNS_MIN[suite], "\n".join(result.lines())
    volume.assert_fsck_clean()
