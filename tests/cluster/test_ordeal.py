"""Five nodes and three mounts under all faults at once, drawn from a seed that is new in each run, and printed."""

import os
import secrets

import pytest

from tests.cluster.ordeal import Ordeal, can_run
from tests.harness.sizes import size

pytestmark = [
    pytest.mark.duration(400),
    pytest.mark.long,
    pytest.mark.mount,
    pytest.mark.slow,
    pytest.mark.skipif(not can_run(), reason="needs network namespaces and loop devices, and root for them"),
]

_SECONDS = size(20.0, 180.0, "DWFS_TEST_FAULTS_S")  # of faults; making and checking take as long again
_SEED = os.environ.get("DWFS_TEST_FAULTS_SEED")


def test_nothing_acknowledged_is_lost_whatever_fails() -> None:
    """Bytes, names, histories and replicas are right at the end, on every mount and every node."""
    seed = int(_SEED) if _SEED else secrets.randbelow(1 << 32)
    summary = Ordeal(seed, _SECONDS, print).run()
    print(summary)  # noqa: T201 - shown when it fails
    assert not summary.violations, f"seed {seed}, {_SECONDS} s: {summary.violations}"
    assert summary.operations
    assert summary.faults
