"""Measure the memory and CPU time of idle nodes while a cluster grows. Each node has two bricks.

RSS counts the interpreter and its libraries in every process, as on separate machines.
"""

import statistics
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from scripts.benchmarks.command_line import MIB, SCRATCH_HELP, exit_on_sigterm, new_parser, positive, write_json
from scripts.benchmarks.compare import scratch
from scripts.benchmarks.partitions import cpu_seconds
from tests.cluster.machines import Cluster
from tests.cluster.racks import grow_to
from tests.mount.volume import rss_bytes

_SETTLE_S: Final = 20.0


def measure(cluster: Cluster, seconds: int) -> dict[str, dict[str, float]]:
    """Return the median RSS and share of a core for each role."""
    time.sleep(_SETTLE_S)
    pids = {machine.name: machine.pid for machine in cluster.machines}
    before = {name: cpu_seconds([pid]) for name, pid in pids.items()}
    time.sleep(seconds)
    used = {name: cpu_seconds([pid]) - before[name] for name, pid in pids.items()}
    roles: dict[str, list[str]] = {}
    for row in cluster.members():
        roles.setdefault(row["role"], []).append(row["name"])
    return {
        role: {
            "rss_mib": statistics.median(rss_bytes(pids[name]) for name in names) / MIB,
            "cpu_percent": 100 * statistics.median(used[name] for name in names) / seconds,
        }
        for role, names in sorted(roles.items())
    }


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and report the results."""
    parser = new_parser("nodes", __doc__)
    parser.add_argument("directory", metavar="DIR", type=Path, help=SCRATCH_HELP)
    parser.add_argument(
        "--nodes", metavar="N", type=positive, nargs="+", default=[10, 30, 100], help="default: 10 30 100"
    )
    parser.add_argument("--seconds", metavar="N", type=positive, default=20, help="default: %(default)s")
    args = parser.parse_args(argv)
    exit_on_sigterm()
    results = {}
    with scratch(args.directory) as root:
        cluster = Cluster(root)
        try:
            for count in sorted(args.nodes):
                grow_to(cluster, count)
                results[str(count)] = roles = measure(cluster, args.seconds)
                for role, cost in roles.items():
                    print(
                        f"{count} nodes, {role}: {cost['rss_mib']:.1f} MiB, {cost['cpu_percent']:.2f}% of a core",
                        flush=True,
                    )
        finally:
            problems = cluster.end()
    write_json(args.json, results)
    for problem in problems:
        print(problem, file=sys.stderr)
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
