"""A mount and a directory on ext4 give the same results for the same calls, apart from the known differences."""

import os
from random import SystemRandom

import hypothesis
import pytest
from hypothesis import HealthCheck, settings
from hypothesis.stateful import run_state_machine_as_test

from tests.harness.sizes import size
from tests.mount.twin_actor import ROOT
from tests.mount.twin_calls import Call
from tests.mount.twins import Pair, Twins
from tests.mount.volume import Volume

pytestmark = [
    pytest.mark.disk,
    pytest.mark.mount,
    pytest.mark.skipif(os.getuid() != 0, reason="switching users requires root"),
]

_ROUNDS = size(1, 20, "DWFS_TEST_TWINS_ROUNDS")  # each has its own seed
_SEED = os.environ.get("DWFS_TEST_TWINS_SEED", "1")
_EXAMPLES_AT_ONCE = 10
_STEPS = 40


@pytest.mark.slow
def test_a_mount_behaves_like_ext4(pair: tuple[Volume, Pair]) -> None:
    """Random calls by several users yield equal results, errnos, data, attributes and timestamp changes.

    The whole trees are also compared, before and after a remount.
    """
    volume, twins = pair
    first = SystemRandom().randrange(1 << 32) if _SEED == "any" else int(_SEED)
    for seed in range(first, first + _ROUNDS):
        print(f"DWFS_TEST_TWINS_SEED={seed} repeats this")  # noqa: T201 - pytest shows it when the test fails
        machine = hypothesis.seed(seed)(type("Twins", (Twins,), {"pair": twins}))
        run_state_machine_as_test(
            machine,
            settings=settings(
                max_examples=_EXAMPLES_AT_ONCE,
                stateful_step_count=_STEPS,
                deadline=None,
                derandomize=False,
                database=None,
                print_blob=True,
                suppress_health_check=list(HealthCheck),
            ),
        )
    twins.actor.begin()  # nothing is open any more
    volume.remount()
    for name in twins.kept:
        twins.open(name)
        twins.perform(ROOT, Call("tree", ()))
    volume.assert_fsck_clean()
    print(f"{twins.examples} examples, {twins.calls} calls, seeds {first} to {seed}")  # noqa: T201
