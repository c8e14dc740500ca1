"""Client-only mounts of a test cluster, and their users."""

import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import attrs
import pytest

from tests.cluster.machines import Machine
from tests.mount.volume import dwfs, run


@attrs.frozen
class Remote:
    path: Path
    pid: int
    log_path: Path

    @property
    def log(self) -> str:
        return self.log_path.read_text()


Mount = Callable[..., Remote]


@pytest.fixture
def mount(tmp_path: Path) -> Iterator[Mount]:
    """A factory for client-only mounts. List it after the cluster, so that they are unmounted first."""
    made: list[Remote] = []

    def make(servers: str, *arguments: object, env: dict[str, str] | None = None, network: str = "") -> Remote:
        path = tmp_path / f"mnt{len(made)}"
        path.mkdir()
        nsenter = ("nsenter", f"--net=/var/run/netns/{network}") if network else ()
        command = (sys.executable, "-m", "dwfs", "mount", "--json", "--server", servers, *arguments, path)
        report = json.loads(run(*nsenter, *command, env=env).stdout)
        made.append(Remote(path, report["pid"], Path(report["log"])))
        return made[-1]

    yield make
    for remote in made:
        sys.stdout.write(remote.log)
        dwfs("umount", "--lazy", remote.path, check=False)
        assert "Traceback" not in remote.log
        remote.log_path.unlink()
        remote.log_path.parent.rmdir()


def add_user(machine: Machine, name: str, role: str = "mount", *more: str) -> dict[str, Any]:
    return machine.request("user add", name, "--uid", "0", "--role", role, *more)


def counters(machines, name):
    rows = (row for machine in machines for row in machine.request("metrics show")["series"])
    return [row["value"] for row in rows if row["metric"] == name]


def uploaded_bytes(node: Machine) -> float:
    """Return the bytes that a node has received on the data connections of mounts."""
    wanted = ("dwfs_data_connection_bytes_total", {"peer": "mount", "direction": "received"})
    rows = node.request("metrics show")["series"]
    return sum(float(row["value"]) for row in rows if (row["metric"], row["labels"]) == wanted)
