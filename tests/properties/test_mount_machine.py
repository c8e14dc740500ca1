"""Drives one or two mounts without a kernel over an in-memory namespace, and compares them with a simple model.

A program is a byte string with six bytes per step, so that hypothesis generates it in one piece and shrinks it by
deletion. Thousands of steps run per second. The dwfs engine runs as in a real mount (flusher, orphans, feeder and
recalls) in virtual time. Stores may stall, so that writes are in flight during other operations. With two mounts, each
immediately sees what the other has written and closed.
"""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.harness.seeds import seed_of_run
from tests.harness.sizes import size
from tests.properties.mount_machine import KINDS, PROGRAM_BYTES_MAX, STEP_BYTES, run_program
from tests.properties.shrinking import shrunk


def _fails(program: bytes, count: int, takes_turns: bool) -> bool:
    try:
        run_program(program, count, takes_turns)
    except (BaseExceptionGroup, TimeoutError):
        return True
    return False


_for_each_kind = pytest.mark.parametrize(("mounts", "takes_turns"), KINDS)


@_for_each_kind
@settings(max_examples=size(30, 150))
@given(program=st.binary(max_size=PROGRAM_BYTES_MAX))
def test_mounts_match_the_file_system_model(mounts: int, takes_turns: bool, program: bytes) -> None:
    """Names, data, attributes and errnos are compared at each step, and the whole volume at the end."""
    run_program(program, mounts, takes_turns)


@pytest.mark.slow
@_for_each_kind
def test_random_programs_match_the_model(mounts: int, takes_turns: bool) -> None:
    """The programs have the full length. A failing one is shrunk and printed."""
    rng = Random(seed_of_run("DWFS_TEST_MACHINE_SEED"))
    for _ in range(size(6, 60, "DWFS_TEST_MACHINE_PROGRAMS")):
        program = rng.randbytes(PROGRAM_BYTES_MAX)
        if _fails(program, mounts, takes_turns):
            program = shrunk(program, STEP_BYTES, lambda shorter: _fails(shorter, mounts, takes_turns))
            print(f"run_program(bytes.fromhex({program.hex()!r}), {mounts}, {takes_turns})")  # noqa: T201
            run_program(program, mounts, takes_turns)
