"""Running a job as a child `dwd` process, which keeps its memory and its failures apart from the daemon's."""

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from dwd.model.escaping import read_name
from dwd.wire.admin.parameters import RESOLVED_VARIABLE

_PACKAGE_ROOT: Final = Path(__file__).parents[4]  # so that the child runs the daemon's own release
_FINDINGS: Final = 1  # the exit code of a command that completed and found problems
_PROBLEM_KEYS: Final = ("problem", "problems", "findings")


async def run_job(data: Path, command: Sequence[str]) -> str:
    """Run a command on an absolute data directory; return why it failed, or "". Cancellation terminates it."""
    end = command.index("--") if "--" in command else len(command)
    decoded = [os.fsdecode(read_name(word)) for word in command]
    arguments = [sys.executable, "-m", "dwd", *decoded[:end], "--json", f"--data={data}", *decoded[end:]]
    environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
    try:
        done = await trio.run_process(
            arguments,
            stdin=subprocess.DEVNULL,
            capture_stdout=True,
            capture_stderr=True,
            check=False,
            cwd=_PACKAGE_ROOT,
            env=environment | {RESOLVED_VARIABLE: "1"},
        )
    except (OSError, ValueError) as error:
        return f"cannot start the command: {error}"
    if not done.returncode:
        return ""
    last_line = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    ending = "it found problems" if done.returncode == _FINDINGS else f"it ended with status {done.returncode}"
    return _reported_problem(done.stdout) or (f"{ending}: {last_line}" if last_line else ending)


def _reported_problem(output: bytes) -> str:
    with suppress(ValueError):  # a process that was killed has printed no report
        report = json.loads(output)
        if "error" in report:
            return str(report["error"]["message"])
        for found in filter(None, map(report.get, _PROBLEM_KEYS)):
            return "; ".join(map(str, found)) if isinstance(found, list) else str(found)
    return ""
