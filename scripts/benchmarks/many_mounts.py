"""Compare the total rate of many mounts of one node with that of four. Run as root.

Each mount repeatedly reads ten files of a shared tree, and creates and removes one in its own directory.
"""

import statistics
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from scripts.benchmarks import systems
from scripts.benchmarks.command_line import SCRATCH_HELP, exit_on_sigterm, new_parser, positive, write_json
from scripts.benchmarks.compare import scratch
from tests.mount.volume import rss_bytes, run_admin_command
from tests.sharing import many_mounts

_DIRECTORIES: Final = 20


def measure(work: Path, mounts: int, seconds: int) -> dict[str, float]:
    """Return the rates after a warm-up of the same length, and the daemon's memory."""
    paths = systems.directories(work, *(f"mount{number}" for number in range(mounts)))
    with systems.dwfs(work, paths[:1]), systems.dwfs_mounts([work / "data"] * mounts, paths[1:]):
        many_mounts.prepare(paths[0], mounts, _DIRECTORIES)
        rounds = [counted for _, counted in many_mounts.work(paths, _DIRECTORIES, seconds, seconds)]
        return {
            "files_per_s": sum(rounds) * many_mounts.OPERATIONS_PER_ROUND / seconds,
            "slowest_to_median": min(rounds) / statistics.median(rounds),
            "daemon_mib": rss_bytes(run_admin_command(work / "data", "status", check=False)["pid"]) / 2**20,
        }


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and report the results."""
    parser = new_parser("many_mounts", __doc__)
    parser.add_argument("directory", metavar="DIR", type=Path, help=SCRATCH_HELP)
    parser.add_argument("--mounts", metavar="N", type=positive, default=64, help="default: %(default)s")
    parser.add_argument("--seconds", metavar="N", type=positive, default=15, help="default: %(default)s")
    args = parser.parse_args(argv)
    exit_on_sigterm()
    results = {}
    for mounts in (4, args.mounts):
        with scratch(args.directory) as root:
            results[str(mounts)] = metrics = measure(root, mounts, args.seconds)
        print(f"{mounts} mounts:", ", ".join(f"{name} {value:,.2f}" for name, value in metrics.items()), flush=True)
    write_json(args.json, results)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
