"""Run the workloads of `bench mount` once in a directory and print the rates as one JSON object.

Higher is better. `bench deployments` and `bench peers` run this program on each file system. Cold reads require root,
and the fio group requires fio. Skipped rows are reported on standard error and omitted from the output.
"""

import argparse
import json
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from scripts.benchmarks.command_line import SCRATCH_HELP, exit_on_sigterm, new_parser, write_json
from scripts.benchmarks.mount import add_workload_options, check_directory, measure, scale_of


def run_workloads(directory: Path, args: argparse.Namespace, timeout: float | None = None) -> dict[str, float]:
    """Run this program in a child process, with the workload options in `args`, and return the rates."""
    argv = [sys.executable, "-P", "-m", "scripts.benchmarks.workloads", str(directory), "--only", ",".join(args.only)]
    argv += ["--file-size", str(args.file_size), *(["--quick"] if args.quick else [])]
    done = subprocess.run(argv, check=True, stdout=subprocess.PIPE, timeout=timeout)
    rates: dict[str, float] = json.loads(done.stdout)
    return rates


def main(argv: Sequence[str]) -> int:
    """Run the selected groups and print the rates."""
    parser = new_parser("workloads", __doc__)
    parser.add_argument("directory", metavar="DIR", type=Path, help=SCRATCH_HELP)
    add_workload_options(parser)
    parser.add_argument("--cold", metavar="CMD", help="shell command that empties other caches before each cold read")
    args = parser.parse_args(argv)
    check_directory(parser, args.directory)
    exit_on_sigterm()
    results = measure(args.directory, args.only, replace(scale_of(args), cold_command=args.cold), 1)
    for name, reason in results.skipped.items():
        print(f"bench workloads: skipped {name}: {reason}", file=sys.stderr)
    rates = {name: runs[0] for name, runs in results.runs.items()}
    print(json.dumps(rates, indent=1))
    write_json(args.json, rates)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
