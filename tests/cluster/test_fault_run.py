"""Five nodes and three mounts under all kinds of faults. Each run uses a new seed and prints it."""

import os
import secrets

import pytest

from tests.cluster.fault_run import FaultRun, can_run
from tests.harness.sizes import size

pytestmark = [
    pytest.mark.long,
    pytest.mark.mount,
    pytest.mark.slow,
    pytest.mark.skipif(not can_run(), reason="needs network namespaces and loop devices, and root for them"),
]

_SECONDS = size(20.0, 180.0, "DWFS_TEST_FAULTS_S")  # of faults; setup and checks take about as long again
_SEED = os.environ.get("DWFS_TEST_FAULTS_SEED")


def test_no_acknowledged_operation_is_lost_under_random_faults() -> None:
    """At the end, data, names, histories and replicas are correct on every mount and node."""
    seed = int(_SEED) if _SEED else secrets.randbelow(1 << 32)
    summary = FaultRun(seed, _SECONDS, print).run()
    print(summary)  # noqa: T201 - shown when it fails
    assert not summary.violations, f"seed {seed}, {_SECONDS} s: {summary.violations}"
    assert summary.operations
    assert summary.faults
