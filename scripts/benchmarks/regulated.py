"""Measure the replication lag of a regulated volume at 500 changes a second. Run as root.

The volume has two regions, encryption, the HIPAA profile, a quota, hourly snapshots, a legal hold and audited mounts.
The lag runs from the return of a create in the primary region until a mount of the replica shows the file.
"""

import json
import os
import pwd
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from scripts.benchmarks import systems
from scripts.benchmarks.command_line import SCRATCH_HELP, exit_on_sigterm, new_parser, positive, write_json
from scripts.benchmarks.compare import scratch
from scripts.benchmarks.deployments import call
from tests.harness.ports import free_port

_RATE: Final = 500
_WRITERS: Final = 8  # each create waits for its audit record
_SAMPLED: Final = 25  # one change in this many


@contextmanager
def volume(work: Path, paths: Sequence[Path], *, mounts_replica: bool = False) -> Iterator[None]:
    """Mount the volume twice in its primary region, or once in each region."""
    primary, replica = nodes = [work / "east", work / "west"]
    if is_new := not primary.exists():
        key = systems.new_key_options(work)
        for node in nodes:
            options = ("--name", node.name, "--listen", f"127.0.0.1:{free_port()}", *key)
            call("dwd", "init", "--data", node, *options, *(f"--brick={node}-{number}" for number in range(6)))
    with systems.serving(*nodes):
        if is_new:
            _configure(primary, replica)
        with systems.dwfs_mounts(nodes if mounts_replica else [primary] * 2, paths):
            if is_new:
                (paths[0] / "held").touch()
                call("dwd", "retention", "hold", "/held", "--data", primary)
            yield


def _configure(primary: Path, replica: Path) -> None:
    token = json.loads(call("dwd", "region", "token", "create", "--json", "--data", primary))["token"]
    call("dwd", "region", "add", "--token", token, "--data", replica)
    for node in (primary, replica):
        call("dwd", "user", "replication", "enable", "--data", node)
    commands = ["audit set --retention-days 2190 --yes", "compliance enable hipaa --yes", "quota set / --bytes 1T"]
    for user in (user for user in pwd.getpwall() if user.pw_name in {"root", "postgres", "nobody"}):
        commands += [f"user add {user.pw_name} --uid {user.pw_uid}", f"compliance grant {user.pw_name} --reason jobs"]
    for command in commands:
        call("dwd", *command.split(), "--data", primary)
    call("dwd", "schedule", "add", "hourly", "--every=1h", "--data", primary, "--", "snapshot", "create", "--keep=24")


def _lag_s(path: Path, created: float) -> float:
    while not path.exists():
        if time.monotonic() - created > systems.START_TIMEOUT_S:
            raise TimeoutError(f"{path} has not arrived")
        time.sleep(0.01)
    return time.monotonic() - created


def measure(work: Path, seconds: int) -> dict[str, float]:
    """Return the rate that was reached, and percentiles of the lag."""
    primary, replica = paths = systems.directories(work, "primary", "replica")
    with volume(work, paths, mounts_replica=True), ThreadPoolExecutor(1) as observer:
        directories = systems.directories(primary, *map(str, range(_WRITERS)))
        began, samples = time.monotonic(), []

        def write(directory: Path) -> None:
            for number in range(int(directory.name), _RATE * seconds, _WRITERS):
                time.sleep(max(0, began + number / _RATE - time.monotonic()))
                os.mknod(directory / str(number))
                if not number % _SAMPLED:
                    samples.append(observer.submit(_lag_s, replica / directory.name / str(number), time.monotonic()))

        with ThreadPoolExecutor(_WRITERS) as writers:
            list(writers.map(write, directories))
        rate = _RATE * seconds / (time.monotonic() - began)
        percentiles = statistics.quantiles([sample.result() for sample in samples], n=100)
    return {"changes_per_s": rate, "lag_p50_s": percentiles[49], "lag_p99_s": percentiles[98]}


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and report the results."""
    parser = new_parser("regulated", __doc__)
    parser.add_argument("directory", metavar="DIR", type=Path, help=SCRATCH_HELP)
    parser.add_argument("--seconds", metavar="N", type=positive, default=20, help="default: %(default)s")
    args = parser.parse_args(argv)
    exit_on_sigterm()
    systems.isolate_network()
    with scratch(args.directory) as root:
        results = measure(root, args.seconds)
    print("\n".join(f"{name}: {value:,.2f}" for name, value in results.items()))
    write_json(args.json, results)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
