"""Large clusters, whose nodes are spread over racks."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import wait_until

RACKS: Final = 10
_NICE: Final = 10  # at 19, a storage node gets less CPU time beside busy voters than it needs when idle


def rack_of(machine: Machine) -> str:
    """Return the name of a node's rack."""
    return f"r{int(machine.name[1:]) % RACKS}"


def grow_to(cluster: Cluster, count: int, *options: str) -> None:
    """Start nodes until there are `count`, and wait for their bricks. `options` are passed to `dwd init`."""
    if not cluster.machines:
        first = cluster.machine()
        first.init("--rack", rack_of(first), *options)
        first.serve()
    first, added = cluster.machines[0], [cluster.machine() for _ in range(len(cluster.machines), count)]
    for machine in added:
        machine.join(first.token(), "--rack", rack_of(machine))
    for start in range(0, len(added), RACKS):
        batch = added[start : start + RACKS]
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(Machine.serve, batch))
        for machine in batch:
            if cluster.machines.index(machine) > RACKS:
                _lower_priority(machine)
        _wait_for_bricks(first, len(first.bricks) * (cluster.machines.index(batch[-1]) + 1))


def _lower_priority(machine: Machine) -> None:
    """Leave the cores to the first nodes, which vote. With an equal share, a leader would get a hundredth of them."""
    os.setpriority(os.PRIO_PGRP, machine.pid, _NICE)
    if (autogroup := Path(f"/proc/{machine.pid}/autogroup")).exists():
        autogroup.write_text(str(_NICE))


def _wait_for_bricks(machine: Machine, count: int) -> None:
    def are_online() -> bool:
        time.sleep(1)
        return online_bricks(machine) == count

    wait_until(are_online, f"{count} bricks are online", 300)


def online_bricks(machine: Machine) -> int:
    """Return the number of bricks that a node reports as online."""
    return sum(brick["state"] == "online" for brick in machine.request("status", check=False)["bricks"])
