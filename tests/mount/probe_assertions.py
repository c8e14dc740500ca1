"""What a call must get during a fault: a result or an errno within the timeout, and a prompt exit when killed."""

import sys
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from tests.harness.time_limits import time_limit
from tests.mount.syscall_probes import SyscallProbe, start_probes

SLACK_S: Final = 4.0  # for a busy machine; a call also waits 2 s longer when the daemon is silent
_HANGS_S: Final = 60.0  # a probe makes many calls in sequence, and each may wait
KILLED_S_MAX: Final = 3.0
_SERVED_LOCALLY: Final = ("stat", "readdir", "rename")  # by the mount itself, if it has enough cached


def assert_probes_finish(case: str, probes: Sequence[SyscallProbe], allowed: Collection[str], timeout_s: float) -> None:
    """Run the probes, kill some of them, and print a row for the table in docs/development/testing.md."""
    start_probes(probes)
    ends: dict[str, list[tuple[str, float]]] = {}
    with ThreadPoolExecutor(len(probes)) as pool:
        for probe, end in zip(probes, pool.map(lambda probe: probe.end(_HANGS_S), probes), strict=True):
            ends.setdefault(probe.killed_by.name if probe.killed_by else "waits", []).append(end)
    waited, killed = ends.pop("waits"), [end for group in ends.values() for end in group]
    kinds = [probe.kind for probe in probes if probe.killed_by is None]
    longest, last = max(seconds for _, seconds in waited), max(seconds for _, seconds in killed)
    hangs = sum(outcome == "hangs" for outcome, _ in waited + killed)
    sys.stdout.write(f"| {case} | {timeout_s + SLACK_S:.0f} s | {longest:.1f} s | {last:.1f} s | {hangs} |\n")
    assert hangs == 0
    for kind, (outcome, _) in zip(kinds, waited, strict=True):
        assert outcome in allowed or (kind in _SERVED_LOCALLY and outcome == "done"), (kind, outcome)
    assert longest < time_limit(timeout_s + SLACK_S)
    assert last < time_limit(KILLED_S_MAX + SLACK_S)
