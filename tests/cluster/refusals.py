"""Commands that a cluster is expected to refuse."""

import json
import subprocess
from typing import Any

from tests.cluster.machines import Machine
from tests.mount.volume import dwd

_REFUSED = 3


def refused(done: "subprocess.CompletedProcess[str]") -> dict[str, Any]:
    """Return the error that a command printed, and check that it is a refusal and not a fault."""
    assert done.returncode == _REFUSED, done
    error: dict[str, Any] = json.loads(done.stdout)["error"]
    assert error["remedy"]
    assert not error["fault"]
    return error


def try_to_join(machine: Machine, token: str, *, name: str | None = None) -> dict[str, Any]:
    """Return the error of a refused `dwd join`."""
    names = ("--name", name or machine.name, "--listen", machine.address, "--token", token)
    return refused(dwd("join", "--json", "--data", machine.data, *names, check=False))
