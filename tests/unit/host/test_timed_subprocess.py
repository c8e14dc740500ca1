"""Work in children: bounded in time and bytes, and what was said before the end counts."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dwd.host.timed_subprocess import SubprocessOutput, perform_bounded


def test_what_is_said_comes_back() -> None:
    """Each line, of each work."""
    found = perform_bounded({"a": lambda: [b"1", b"2"], "b": list}, seconds=5, bytes_most=100)
    assert found == {"a": SubprocessOutput((b"1", b"2"), ""), "b": SubprocessOutput((), "")}


def test_one_that_hangs_costs_its_time_and_no_more() -> None:
    """What it said before is there, the others are whole, and its process is gone."""
    pids = os.pipe()

    def hang() -> Iterator[bytes]:
        os.write(pids[1], f"{os.getpid()}\n".encode())
        yield b"first"
        time.sleep(60)

    begun = time.monotonic()
    found = perform_bounded({"hangs": hang, "other": lambda: [b"x"] * 3}, seconds=0.5, bytes_most=100)
    assert time.monotonic() - begun < 3
    assert found == {
        "hangs": SubprocessOutput((b"first",), "timed out after 0.5 s"),
        "other": SubprocessOutput((b"x",) * 3, ""),
    }
    pid = int(os.read(pids[0], 20))
    for end in pids:
        os.close(end)
    assert not Path(f"/proc/{pid}").exists()


def test_one_that_talks_without_end_is_cut() -> None:
    """At the bound, at the end of a line."""

    def talk() -> Iterator[bytes]:
        while True:
            yield b"x" * 99

    said = perform_bounded({"talks": talk}, seconds=20, bytes_most=1 << 20)["talks"]
    assert said.problem == "output exceeds 1048576 bytes"
    assert 0 < len(said.lines) * 100 <= (1 << 20) + (1 << 16)
    assert set(said.lines) == {b"x" * 99}


def test_one_that_fails_says_so(capfd: pytest.CaptureFixture[str]) -> None:
    """It ends alone: with its trace on stderr, and what it said before."""

    def fail() -> Iterator[bytes]:
        yield b"before"
        raise ValueError("a bug")

    assert perform_bounded({"fails": fail}, seconds=5, bytes_most=100) == {
        "fails": SubprocessOutput((b"before",), "exited with status 1")
    }
    assert "a bug" in capfd.readouterr().err
