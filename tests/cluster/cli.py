"""scripts/cluster_faults: `scripts/simulate --topology five`, or with --failover a measurement on real nodes.

Exit status: 0 no violation, 1 a violation, 2 bad usage, 3 not supported on this machine or for this user.
"""

import json
import os
import statistics
import sys
import time
from collections import Counter
from collections.abc import Sequence
from typing import Final

import attrs

from tests.cluster.failover import Failover, FailoverRun, percentile
from tests.cluster.networks import can_make_networks
from tests.cluster.simulation_alias import simulate, simulation_parser

_PERCENTILES: Final = ((0.5, "p50"), (0.9, "p90"), (0.99, "p99"), (1.0, "most"))
_TARGET_P99_S: Final = 3.0


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command."""
    parser = simulation_parser("scripts/cluster_faults", __doc__, minutes=3)
    parser.add_argument("--failover", type=int, metavar="N", help="kill the leader of real nodes N times instead")
    options = parser.parse_args(arguments)
    if not options.failover:
        return simulate("five", options, _own_keys)
    if not can_make_networks():
        _log("network namespaces are needed, and root for them", options.json)
        return 3
    return _run_failover(options.failover, as_json=options.json)


def _own_keys(reached: Counter[str]) -> dict:
    unmeasured = {"examples": [], "silence_s": {}, "resumed_s": [], "replicas": {}}
    unmeasured |= dict.fromkeys(("registers", "undecided", "uncertain"), 0)  # the seeds' programs use no registers
    failed = {"all": reached["failed operations"]} if reached["failed operations"] else {}
    return {"load": " ".join(f"{load:.1f}" for load in os.getloadavg()), "failed": failed, **unmeasured}


def _log(line: str, as_json: bool) -> None:
    out = sys.stderr if as_json else sys.stdout
    out.write(f"{time.strftime('%H:%M:%S')} {line}\n")
    out.flush()


def _run_failover(kills: int, *, as_json: bool) -> int:
    run = FailoverRun(kills, lambda line: _log(line, as_json))
    failovers = run.run()
    violations = run.journal.violations
    if as_json:
        sys.stdout.write(
            f"{json.dumps({'kills': [attrs.asdict(failover) for failover in failovers], 'violations': violations})}\n"
        )
    else:
        for name, times in _columns(failovers):
            sys.stdout.write(f"{name}: {_distribution(times)}\n")
        sys.stdout.write(f"operations: {sum(run.journal.counts.values())}, failed: {dict(run.journal.failed)}\n")
        sys.stdout.write(f"violations: {violations or 'none'}\n")
    return 1 if violations or percentile([failover.last for failover in failovers], 0.99) > _TARGET_P99_S else 0


def _columns(failovers: Sequence[Failover]) -> list[tuple[str, list[float]]]:
    own = [failover.own for failover in failovers if failover.own is not None]
    return [
        ("first mount elsewhere", [failover.first for failover in failovers]),
        ("all mounts elsewhere", [failover.last for failover in failovers]),
        ("its own mount", own),
    ]


def _distribution(times: Sequence[float]) -> str:
    if not times:
        return "none"
    parts = ", ".join(f"{name} {percentile(times, fraction):.2f}" for fraction, name in _PERCENTILES)
    return f"{len(times)} times: {parts}, mean {statistics.mean(times):.2f} s"


if __name__ == "__main__":
    sys.exit(main())
