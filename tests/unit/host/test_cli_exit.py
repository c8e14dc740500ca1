"""A command's exit code says whether its output arrived: real processes, for it is about their streams."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

TOP: Final = Path(__file__).parents[3]
BUG: Final = "import sys; import {0}.cli.main as cli; cli.{1} = None; sys.exit(cli.main())"


def run(words: str, streams: str) -> tuple[int, str]:
    """The exit code and what stderr had of `python WORDS`, its streams set as a shell does; fd 3 is a pipe unread."""
    buffered = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}  # as people have it
    receiving, sending = os.pipe()
    os.close(receiving)
    done = subprocess.run(
        ["bash", "-c", f'exec "$0" {words} {streams.replace("&3", f"&{sending}")}', sys.executable],
        cwd=TOP, env=buffered, pass_fds=(sending,), capture_output=True, text=True, timeout=60,
        check=False,
    )  # fmt: skip
    os.close(sending)
    return done.returncode, done.stderr


@pytest.mark.parametrize("program", ["dwd", "dwfs"])
@pytest.mark.parametrize(
    ("words", "streams", "code", "said"),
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
def test_output_that_does_not_arrive(program: str, words: str, streams: str, code: int, said: str) -> None:
    """Never 0, as if somebody had it; never 1, which says findings; and no trace. An error keeps its own code."""
    ended, stderr = run(f"-m {program} {words}", streams)
    assert ended == code, stderr
    assert said in stderr
    assert "Traceback" not in stderr
    assert bool(stderr) == bool(said)


@pytest.mark.parametrize(("program", "broken"), [("dwd", "build_parser"), ("dwfs", "build_parser")])
def test_a_bug_is_one_whatever_becomes_of_the_output(program: str, broken: str) -> None:
    """70, also where neither the trace nor the error object can be written."""
    assert run(f"-c '{BUG.format(program, broken)}' --json", ">/dev/full 2>&1")[0] == 70
