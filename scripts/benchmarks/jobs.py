"""Time whole jobs on dwfs, JuiceFS, MooseFS and GlusterFS, each with two mounts, in interleaved rounds.

Systems:
  dwfs-shared   one node, 4+2 on six bricks
  dwfs-cluster  three nodes, 4+2 on six bricks, mounted through the two followers
  dwfs-client   the same nodes, with a client-only mount of each follower
  dwfs-encrypted    like dwfs-cluster, with an encrypted volume
  dwfs-regulated    like dwfs-shared, with the features in `bench regulated --help`
  dwfs-nojournal    like dwfs-shared, without the local journal
  juicefs, moosefs  as in `bench peers --help`
  glusterfs     dispersed (erasure coded), 4+2 on six bricks; see `bench peers --help`
  empty         one mount of a pyfuse3 file system that stores no data, for the jobs that need none

With --external, the systems are instead dwfs-owner, dwfs-standby and juicefs, each on two hosts with the same MinIO and
PostgreSQL servers. The name of a dwfs system says which host has the first mount, which makes most of the changes.

A job that changes files ends when the other mount shows its last change. Each rate is reported with the processor time
of the whole machine for each file, megabyte or operation, and with the steal time. A ratio compares a rate with the
better of JuiceFS and MooseFS in the same round. For streams, and in the JSON file for every job, the report adds the
processor time of the system's own processes and of the daemons' event loops, and the peak memory of the largest
process. A job that fails or times out is reported, and the exit status is then 1.

Run as root on an idle machine, with 30 GiB free in a DIR that other users can enter. All servers run in a private
network namespace that has only the loopback interface.
"""

import argparse
import os
import platform
import signal
import statistics
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias

from scripts.benchmarks import job_steps, process_usage, ratios, regulated, systems, two_hosts
from scripts.benchmarks.command_line import SCRATCH_HELP, name_list, new_parser, positive, write_json
from scripts.benchmarks.compare import Column, missing_programs, print_problems, scratch
from scripts.benchmarks.job_steps import CPU, GROUPS, STEAL
from scripts.benchmarks.mount import check_directory
from scripts.benchmarks.timed_rows import Setting, Step
from tests.mount.empty_file_system import mounted_empty

Runs: TypeAlias = Mapping[str, Mapping[str, Sequence[float]]]  # by system and row, a value for each round

EMPTY: Final = "empty"
ENCRYPTED: Final = "dwfs-encrypted"
NEED_DATA: Final = ("shuffled_read", "clone", "install", "pgbench")


@contextmanager
def _empty(_work: Path, paths: Sequence[Path]) -> Iterator[None]:
    first, second = paths
    first.rmdir()
    with mounted_empty(first):
        systems.run("mount", "--bind", first, second)
        with systems.mounted(second):
            yield


SYSTEMS: Final[dict[str, systems.System]] = {
    ratios.SHARED: systems.dwfs,
    ratios.CLUSTER: systems.dwfs_cluster,
    "dwfs-client": partial(systems.dwfs_cluster, is_client_only=True),
    ENCRYPTED: partial(systems.dwfs_cluster, is_encrypted=True),
    "dwfs-regulated": regulated.volume,
    "dwfs-nojournal": partial(systems.dwfs, options="nojournal"),
    "juicefs": systems.juicefs,
    "moosefs": systems.moosefs,
    "glusterfs": systems.glusterfs,
    EMPTY: _empty,
}
EXTERNAL: Final[dict[str, systems.System]] = {
    "dwfs-owner": two_hosts.dwfs,
    "dwfs-standby": partial(two_hosts.dwfs, first_is_owner=False),
    "juicefs": two_hosts.juicefs,
}
MEAN: Final = "geometric mean"
TIMEOUT_S: Final = 600
USAGE_LABELS: Final = {
    process_usage.PROCESSES: "all processes, CPU µs per MB",
    process_usage.LOOPS: "all daemons' event loops, CPU µs per MB",
    process_usage.BUSIEST_LOOP: "busiest daemon's event loop, CPU µs per MB",
    process_usage.PEAK_MEMORY: "largest process, peak MiB",
}


def ratios_to_best_peer(runs: Runs, rounds: int) -> dict[str, dict[str, list[float]]]:
    """Return each round's ratios and their mean. A row counts only if every system has completed it in every round."""
    runs = {name: rows for name, rows in runs.items() if name != EMPTY}
    peers = [rows for name, rows in runs.items() if name in ratios.PEERS]
    jobs = [job for job in _jobs(runs) if all(len(rows.get(job, ())) == rounds for rows in runs.values())]
    found = {}
    for name in [name for name in runs if name not in ratios.PEERS] if peers and jobs else ():
        rows = {job: [runs[name][job][i] / max(peer[job][i] for peer in peers) for i in range(rounds)] for job in jobs}
        found[name] = rows | {MEAN: [statistics.geometric_mean(values) for values in zip(*rows.values(), strict=True)]}
    return found


def encrypted_to_plain(runs: Runs, rounds: int) -> dict[str, list[float]]:
    """Return each round's ratio of the encrypted cluster to the plain one, for the jobs that both always completed."""
    encrypted, plain = runs.get(ENCRYPTED, {}), runs.get(ratios.CLUSTER, {})
    jobs = [job for job in _jobs(runs) if len(encrypted.get(job, ())) == len(plain.get(job, ())) == rounds]
    return {job: [encrypted[job][i] / plain[job][i] for i in range(rounds)] for job in jobs}


def _jobs(runs: Runs) -> list[str]:
    return list(dict.fromkeys(row for rows in runs.values() for row in rows if ":" not in row))


def _spread(values: Sequence[float], spec: str) -> str:
    spread = f" ({min(values):{spec}} to {max(values):{spec}})" if len(values) > 1 else ""
    return f"{statistics.median(values):{spec}}{spread}"


def report(runs: Runs, rounds: int) -> Iterator[str]:
    """Yield Markdown tables of the rates, the ratios and the cost of streams, as medians with their ranges."""

    def cell(rows: Mapping[str, Sequence[float]], job: str) -> str:
        if job not in rows:
            return ""
        return f"{_spread(rows[job], ',.0f')}; {statistics.median(rows[job + CPU]):,.0f}; {max(rows[job + STEAL]):.0f}"

    lines = [[job, *(cell(rows, job) for rows in runs.values())] for job in _jobs(runs)]
    yield from ratios.markdown(["rate; CPU µs per unit; highest steal %", *runs], lines)
    if found := ratios_to_best_peer(runs, rounds):
        lines = [[job, *(_spread(rows[job], ".2f") for rows in found.values())] for job in _jobs(found)]
        yield from ratios.markdown(["ratio to the better peer", *found], lines)
    if lines := [[job, _spread(values, ".2f")] for job, values in encrypted_to_plain(runs, rounds).items()]:
        yield from ratios.markdown([f"ratio to {ratios.CLUSTER}", ENCRYPTED], lines)
    for job in (job for job in _jobs(runs) if job.endswith("_streams_MBs")):
        lines = [
            [label, *(_spread(rows[job + suffix], ",.0f") if job + suffix in rows else "" for rows in runs.values())]
            for suffix, label in USAGE_LABELS.items()
        ]
        yield from ratios.markdown([job, *runs], lines)


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Parse and validate the command line."""
    parser = new_parser("jobs", __doc__)
    parser.add_argument("directory", metavar="DIR", type=Path, help=SCRATCH_HELP)
    parser.add_argument("--peer", metavar="NAME", action="append", help="repeatable (default: all)")
    parser.add_argument("--external", action="store_true", help="run on MinIO and PostgreSQL")
    groups = name_list("group", GROUPS)
    parser.add_argument("--only", metavar="GROUP,...", type=groups, default=GROUPS, help=", ".join(GROUPS))
    parser.add_argument("--quick", action="store_true", help="use a smaller tree, smaller files and shorter runs")
    parser.add_argument("--rounds", metavar="N", type=positive, default=3, help="default: %(default)s")
    args = parser.parse_args(argv)
    args.systems = EXTERNAL if args.external else SYSTEMS
    args.peer = list(dict.fromkeys(args.peer or args.systems))
    if set(args.peer) - args.systems.keys():
        parser.error(f"--peer must be one of {', '.join(args.systems)}")
    check_directory(parser, args.directory)
    missing = [program for name in args.peer for program in missing_programs(name)]
    if missing := [program for program in missing if not (args.external and program.startswith("redis"))]:
        parser.error(f"not on PATH: {', '.join(missing)}; see `bench peers --help`, or select systems with --peer")
    return args


def main(argv: Sequence[str]) -> int:
    """Measure the systems in turn, round after round, and print the results."""
    args = parse(argv)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # SystemExit would count as one system's failure
    size = job_steps.QUICK if args.quick else job_steps.FULL
    steps = {step.__name__: step for group, step in job_steps.STEPS if group in args.only}
    empty_steps: dict[str, Step] = {"files": partial(job_steps.prepare, groups=list({"random"} & set(args.only)))}
    empty_steps |= {name: step for name, step in steps.items() if name not in NEED_DATA}
    systems.isolate_network()
    with scratch(args.directory) as root, two_hosts.servers(root) if args.external else nullcontext():
        setting = Setting((), systems.directories(root, "local")[0], size)
        job_steps.make_inputs(setting.local, size, args.only)
        columns = [
            Column(name, args.systems[name], systems.directories(root, name)[0], args.only) for name in args.peer
        ]
        runs = {column.name: column.results.runs for column in columns}
        for column in (column for column in columns if column.name != EMPTY):
            column.run({"files": partial(job_steps.prepare, groups=args.only)}, setting, TIMEOUT_S)
        for number in range(1, args.rounds + 1):
            for column in columns:
                column.run(empty_steps if column.name == EMPTY else steps, replace(setting, round=number), TIMEOUT_S)
            results = {
                "machine": {"cpus": os.cpu_count(), "kernel": platform.release()},
                "size": asdict(size),
                "runs": runs,
                "ratios": ratios_to_best_peer(runs, number),
                "encrypted_to_plain": encrypted_to_plain(runs, number),
                "skipped": {column.name: column.results.skipped for column in columns if column.results.skipped},
                "failures": {column.name: column.failures for column in columns if column.failures},
            }
            write_json(args.json, results)
        print("\n".join(report(runs, args.rounds)))
        print_problems(columns)
    return int(any(column.failures for column in columns))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
