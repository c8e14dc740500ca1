"""The run of `scripts/fuzz --native`."""

import math
import shutil
import sys
import tempfile
from pathlib import Path

from tests.native.fuzzing.fuzzers import CRASHES, TARGETS, Fuzzers


def fuzz_native(minutes: float, only: str, seed: int) -> int:
    """Give each target with `only` in its name an equal share of the time. Print a table and return the exit status."""
    if not (targets := [target for target in TARGETS if only in target]):
        raise SystemExit(f"scripts/fuzz: no target has {only!r} in its name; there are {', '.join(TARGETS)}")
    if shutil.which("clang") is None:
        raise SystemExit("scripts/fuzz: clang is not installed; run scripts/setup --tests")
    limit = f"-max_total_time={max(1, math.ceil(minutes * 60 / len(targets)))}"
    with tempfile.TemporaryDirectory(prefix="dwfs-fuzz-") as work:
        fuzzers = Fuzzers(Path(work))
        results = {target: fuzzers.run(target, seed, limit, CRASHES) for target in targets}
    crashes = [f"CRASH {target}\n{result.crash}" for target, result in results.items() if result.crash]
    rows = (f"| {name} | {runs:,} | {edges} | {bool(crash):d} |" for name, (runs, edges, crash) in results.items())
    header = ("| target | executions | edges | crashes |", "|---|---|---|---|")
    sys.stdout.write("\n".join([*crashes, *header, *rows, f"seed {seed}", ""]))
    return 1 if crashes else 0
