"""Work in child processes, limited in time and output size. Output from before a failure is kept."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dwd.system.host.timed_subprocess import SubprocessOutput, perform_bounded
from tests.harness.time_limits import time_limit


def test_the_output_lines_of_each_job_are_returned() -> None:
    found = perform_bounded({"a": lambda: [b"1", b"2"], "b": list}, seconds=5, bytes_max=100)
    assert found == {"a": SubprocessOutput((b"1", b"2"), ""), "b": SubprocessOutput((), "")}


def test_a_hung_job_is_killed_at_the_timeout() -> None:
    """Its earlier output is kept, the other jobs complete, and its process is gone."""
    pids = os.pipe()

    def hang() -> Iterator[bytes]:
        os.write(pids[1], f"{os.getpid()}\n".encode())
        yield b"first"
        time.sleep(600)

    started = time.monotonic()
    found = perform_bounded({"hangs": hang, "other": lambda: [b"x"] * 3}, seconds=0.5, bytes_max=100)
    assert time.monotonic() - started < time_limit(3)
    assert found == {
        "hangs": SubprocessOutput((b"first",), "timed out after 0.5 s"),
        "other": SubprocessOutput((b"x",) * 3, ""),
    }
    pid = int(os.read(pids[0], 20))
    for end in pids:
        os.close(end)
    assert not Path(f"/proc/{pid}").exists()


def test_endless_output_is_truncated() -> None:
    """It is cut at the limit, on a line boundary."""

    def flood() -> Iterator[bytes]:
        while True:
            yield b"x" * 99

    output = perform_bounded({"talks": flood}, seconds=20, bytes_max=1 << 20)["talks"]
    assert output.problem == "output exceeds 1048576 bytes"
    assert 0 < len(output.lines) * 100 <= (1 << 20) + (1 << 16)
    assert set(output.lines) == {b"x" * 99}


def test_a_failing_job_reports_its_exit_status(capfd: pytest.CaptureFixture[str]) -> None:
    """Only the child ends. Its traceback goes to stderr, and its earlier output is kept."""

    def fail() -> Iterator[bytes]:
        yield b"before"
        raise ValueError("a bug")

    assert perform_bounded({"fails": fail}, seconds=5, bytes_max=100) == {
        "fails": SubprocessOutput((b"before",), "exited with status 1")
    }
    assert "a bug" in capfd.readouterr().err
