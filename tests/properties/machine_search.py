"""Runs random programs of the mount state machine until one fails, to search for an injected bug.

Usage: `python -m tests.properties.machine_search PROGRAMS`. The programs are the same in every run, and are not shrunk.
They use one mount, two mounts, or two that alternate exclusive access. The exit status is 0 if none failed, and
otherwise 1, after the number of the program and its error are printed.
"""

import random
import sys

import trio

from tests.properties.mount_machine import KINDS, PROGRAM_BYTES_MAX, run_program


def main(programs: int) -> int:
    """Run the command."""
    rng = random.Random(0)
    for number in range(programs):
        program, (mounts, takes_turns) = rng.randbytes(PROGRAM_BYTES_MAX), KINDS[number % len(KINDS)]
        try:
            run_program(program, mounts, takes_turns)
        except (BaseExceptionGroup, TimeoutError, trio.TrioInternalError) as failure:
            sys.stdout.write(f"{number} {_first_error(failure)!r}\n")
            return 1
    return 0


def _first_error(failure: BaseException) -> BaseException:
    if isinstance(failure, trio.TrioInternalError) and failure.__cause__:  # the fake daemon runs as a system task
        return _first_error(failure.__cause__)
    return _first_error(failure.exceptions[0]) if isinstance(failure, BaseExceptionGroup) else failure


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1])))
