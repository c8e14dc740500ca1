"""Running the product's own commands."""

import json
import subprocess
import sys
from typing import Final

import attrs

from dwd.model.errors import Fault

_TIMEOUT_S: Final = 120.0


@attrs.frozen
class Result:
    """The JSON report of a command, or its error."""

    report: dict[str, object]
    code: str = ""
    message: str = ""


def program(name: str) -> list[str]:
    """Return the command line that starts dwd or dwfs of this installation."""
    return [sys.executable, "-m", name]


def run_dwd(*arguments: str) -> Result:
    """Run a command on the data directory in DWFS_DATA. Raises Fault if it gives no report."""
    try:
        command = [*program("dwd"), *arguments, "--json"]
        report = json.loads(subprocess.run(command, stdout=subprocess.PIPE, timeout=_TIMEOUT_S, check=False).stdout)  # noqa: S603
    except (subprocess.TimeoutExpired, ValueError):
        raise Fault(f"dwd {arguments[0]} gave no report") from None  # the cause would show a token
    error = report.get("error")
    return Result(report) if error is None else Result({}, error["code"], error["message"])
