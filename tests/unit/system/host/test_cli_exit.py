"""Exit codes reflect whether output was delivered. These tests use real processes, because they concern streams."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.harness.sizes import sampled

REPO_ROOT: Final = Path(__file__).parents[4]
BUG: Final = "import sys; import {0}.cli.main as cli; cli.{1} = None; sys.exit(cli.main())"


def run(arguments: str, redirections: str) -> tuple[int, str]:
    """Run `python ARGUMENTS` with shell redirections and return (exit code, stderr). Fd 3 is a broken pipe."""
    buffered = {
        name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"
    }  # use the default buffering
    receiving, sending = os.pipe()
    os.close(receiving)
    done = subprocess.run(
        ["bash", "-c", f'exec "$0" {arguments} {redirections.replace("&3", f"&{sending}")}', sys.executable],
        cwd=REPO_ROOT, env=buffered, pass_fds=(sending,), capture_output=True, text=True, timeout=60,
        check=False,
    )  # fmt: skip
    os.close(sending)
    return done.returncode, done.stderr


@pytest.mark.parametrize("program", sampled(["dwd", "dwfs"], 2))
@pytest.mark.parametrize(
    ("arguments", "redirections", "code", "message"),
    [
        ("version", ">&3", 141, ""),
        ("version", ">&-", 4, "cannot write the output: Bad file descriptor [output-failed]"),
        ("version --json", ">/dev/full", 4, "cannot write the output: No space left on device [output-failed]"),
        ("--help", ">/dev/full", 4, "No space left on device"),
        ("nonsense --json", ">/dev/full", 4, "No space left on device"),
        ("nonsense", "2>/dev/full", 2, ""),
        ("nonsense", "2>&-", 2, ""),
    ],
)
def test_undeliverable_output_gives_a_distinct_exit_code(
    program: str, arguments: str, redirections: str, code: int, message: str
) -> None:
    """The code is never 0 (success) or 1 (findings), and there is no traceback. An error keeps its own code."""
    exit_code, stderr = run(f"-m {program} {arguments}", redirections)
    assert exit_code == code, stderr
    assert message in stderr
    assert "Traceback" not in stderr
    assert bool(stderr) == bool(message)


@pytest.mark.parametrize(("program", "broken"), [("dwd", "build_parser"), ("dwfs", "build_parser")])
def test_a_bug_exits_with_70_even_if_no_output_can_be_written(program: str, broken: str) -> None:
    assert run(f"-c '{BUG.format(program, broken)}' --json", ">/dev/full 2>&1")[0] == 70
