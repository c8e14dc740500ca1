"""Helpers for `@simulated` tests of one cluster."""

import json

from dwd.cli.main import main
from tests.system_simulation.deployment import start_region
from tests.system_simulation.machine.scheduler import SCHEDULER, Process, current_process
from tests.system_simulation.mounts import Mount
from tests.system_simulation.nodes import Node, Region, wait_until


def start_cluster(size: int = 3, *options: str, **settings: object) -> list[Node]:
    """Return the nodes, with the leader first, once all have caught up and their bricks are online."""
    return by_role(start_region(Region("n", settings=settings), size, *options))


def by_role(region: Region) -> list[Node]:
    bricks = ["online"] * sum(len(node.disks) for node in region.nodes)
    wait_until(lambda: [row["state"] for row in region.dwd("brick ls")["bricks"]] == bricks, "all bricks are online")
    if len(region.nodes) == 1:
        return region.nodes
    wait_until(
        lambda: all(row["connected"] and not row["lag"] for row in region.dwd("node ls")["nodes"]), "all are in sync"
    )
    leader = region.leader()
    return sorted(region.nodes, key=lambda node: node is not leader)


def mount_on(node: Node, *options: str) -> Mount:
    return Mount(f"mount{SCHEDULER.next_number()}", node.region, node, *options).mount()


def start(*nodes: Node) -> None:
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_until_serving()


def run_dwd(node: Node, *words: object) -> tuple[int, dict]:
    """Return the exit status and the output of any `dwd` command, also of one that needs no daemon."""
    process = Process(node.host, "dwd", lambda: main([*map(str, words), "--data", str(node.data), "--json"]))
    assert process.wait(120) is not None, f"dwd {words} has not ended"
    return process.status, json.loads(process.stdout)


def health_codes(node: Node) -> set[str]:
    return {row["code"] for row in node.dwd("health")["codes"]}


def is_clean(node: Node | Region) -> bool:
    return not node.dwd("fsck")["findings_total"]


def in_background(function, *arguments):
    """Start a function in a process of its own, and return a function that waits for its result."""
    results = []
    process = Process(current_process().host, "background", lambda: results.append(function(*arguments)))
    return lambda seconds=None: process.wait(seconds) == 0 and results[0]
