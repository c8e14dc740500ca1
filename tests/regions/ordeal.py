"""scripts/region_faults: three real regions, 80 ms and 1 % loss apart, under load and faults drawn from a seed.

When all is mended every writer must go on, all mounts must have one Merkle root, no acknowledged byte may be lost,
none may be missing, every conflict must be listed in every region, and fsck must find no damage.

Exit status: 0 nothing was violated, 1 something was, 2 bad usage, 3 this machine or user cannot do it.
"""

import argparse
import hashlib
import json
import random
import re
import secrets
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, TypeAlias

import attrs

from tests.mount.volume import wait_until
from tests.regions.ocean import can_make_oceans
from tests.regions.sites import tree
from tests.regions.storms import Storms
from tests.regions.world import Region, World
from tests.regions.writers import OWNED, SAFE, SHARED, Writer, lacking, size_of

_GOES_ON_S_MAX: Final = 120.0
_SHOWN: Final = 5  # examples of one kind of violation
Tree: TypeAlias = Mapping[str, tuple[object, ...]]


@attrs.define
class Summary:
    """What became of it."""

    seed: int
    seconds: float
    nodes: Sequence[int]
    faults: dict[str, int] = attrs.field(factory=dict)
    packets: dict[str, int] = attrs.field(factory=dict)
    operations: dict[str, int] = attrs.field(factory=dict)  # by realm; with an errno those that failed
    healed_s: float = 0.0  # from the last fault until all had crossed
    merkle_roots: dict[str, str] = attrs.field(factory=dict)
    comparisons: int = 0  # that the regions made themselves
    descents: int = 0  # with which whole syncs began
    acknowledged_bytes: int = 0  # that nobody removed
    unshipped_bytes: int = 0  # of these: kept aside by a home that was replaced
    lost_bytes: int = 0
    conflicts: dict[str, int] = attrs.field(factory=dict)  # as each region lists them
    violations: list[str] = attrs.field(factory=list)


@attrs.define(eq=False)
class Ordeal:
    """One of them; run() is all of it."""

    summary: Summary
    say: Callable[[str], None]
    _world: World = attrs.field(factory=lambda: World(Path(tempfile.mkdtemp(prefix="dwg-"))))
    _writers: list[Writer] = attrs.field(factory=list)

    def run(self) -> None:
        """Make the regions, let all happen, check, and take them away; after a violation their folder stays."""
        try:
            self._world.begin(self.summary.nodes)
            self.say(f"three regions are even, in {self._world.root}")
            self._suffer()
            self._check()
        except AssertionError as failure:
            self.summary.violations.append(str(failure))
        finally:
            self.summary.violations += self._world.end()
        if not self.summary.violations:
            shutil.rmtree(self._world.root)

    def _suffer(self) -> None:
        summary, over = self.summary, threading.Event()
        storms = Storms(self._world, random.Random(summary.seed), self.say)
        self._writers = [
            Writer(region.mounted.path, realm, number, random.Random(f"{summary.seed} {realm} {number}"))
            for number, region in enumerate(self._world.regions)
            for realm in (SHARED, OWNED, SAFE)
        ]
        with ThreadPoolExecutor(len(self._writers)) as threads:
            running = [threads.submit(writer.run, over) for writer in self._writers]
            try:
                storms.perform(summary.seconds)
                mended = time.monotonic()
                self._wait_for_writers(mended)
            finally:
                over.set()
        for one in running:
            one.result()
        summary.faults = dict(storms.counts)
        summary.packets = {"carried": self._world.ocean.carried, "lost": self._world.ocean.lost}
        summary.operations = dict(sum((writer.counts for writer in self._writers), Counter[str]()))
        self._violated("unexpected errors", [one for writer in self._writers for one in writer.violations])
        self._world.wait_until_even()
        summary.healed_s = round(time.monotonic() - mended, 1)

    def _wait_for_writers(self, mended: float) -> None:
        def stuck() -> list[Path]:
            return [writer.mount / writer.realm for writer in self._writers if writer.succeeded < mended]

        try:
            wait_until(lambda: not stuck(), "all write again", _GOES_ON_S_MAX)
        except AssertionError as failure:
            self._violated(str(failure), stuck())

    def _violated(self, what: str, examples: Sequence[object]) -> None:
        if examples:
            self.summary.violations.append(f"{what}: {len(examples)}, such as {examples[:_SHOWN]}")

    def _check(self) -> None:
        self.say("checking")
        regions = self._world.regions
        with ThreadPoolExecutor() as threads:
            trees = list(threads.map(_tree, regions))
        for region, seen in zip(regions, trees, strict=True):
            self.summary.merkle_roots[region.name] = merkle_root(seen)
            self._violated(f"paths that differ in {region.name}", list(_differences(trees[0], seen)))
            self._check_conflicts(region, seen)
            findings = region.leader().ask("fsck", check=False)["findings"]
            self._violated(f"findings of fsck in {region.name}", [one for one in findings if one["severity"] != "info"])
        self._violated("list other conflicts", [one.name for one in regions if _listed(one) != _listed(regions[0])])
        self._check_bytes(trees[0])
        logs = "".join(machine.log for region in regions for machine in region.cluster.machines)
        self.summary.comparisons = logs.count("compared with region")
        self.summary.descents = logs.count("the Merkle trees of region")
        self._violated("the regions found", re.findall(r"compared with region \d+: [1-9].*", logs))

    def _check_conflicts(self, region: Region, seen: Tree) -> None:
        listed = {row["kept"]["path"] for row in _listed(region)}
        self.summary.conflicts[region.name] = len(listed)
        beside = {f"/{path}" for path in seen if "(conflict, " in path or ".conflict-" in path}
        self._violated(f"conflicts that {region.name} does not list", sorted(beside - listed))
        if lost := region.ask("conflict ls")["lost_updates"]:
            self.summary.violations.append(f"{region.name} counts {lost} lost updates")

    def _check_bytes(self, seen: Tree) -> None:
        """Only at level local may what was acknowledged be kept aside."""
        written = [one for writer in self._writers for one in writer.written]
        absent = lacking(written, ((path, about[-1]) for path, about in seen.items() if isinstance(about[-1], bytes)))
        kept = (file for region in self._world.regions for file in _unshipped(region) if file[0].startswith(OWNED))
        lost = lacking(absent, kept)
        self.summary.acknowledged_bytes, self.summary.lost_bytes = size_of(written), size_of(lost)
        self.summary.unshipped_bytes = size_of(absent) - size_of(lost)
        self._violated("acknowledged and lost", [f"{one.when} {one.path}" for one in lost])


def _tree(region: Region) -> Tree:
    """Bytes may be missing while a region catches up. Now each has, and all of them can be read."""
    try:
        return tree(region.mounted.path)
    except OSError as error:
        raise AssertionError(f"{region.name} has caught up, and cannot read all: {error}") from error


def merkle_root(seen: Tree) -> str:
    """Of all that users see: each name is hashed with its attributes, its bytes, and the hashes of what is in it."""
    below: defaultdict[str, list[str]] = defaultdict(list)
    for path in sorted(seen, reverse=True):
        folder, _, name = path.rpartition("/")
        below[folder].append(hashlib.sha256(repr((name, seen[path], below[path])).encode()).hexdigest())
    return hashlib.sha256(repr(below[""]).encode()).hexdigest()[:32]


def _differences(one: Tree, other: Tree) -> Iterator[str]:
    for path in sorted(one.keys() | other.keys()):
        if one.get(path) != other.get(path):
            yield f"{path}: {one.get(path)!s:.100} and {other.get(path)!s:.100}"


def _listed(region: Region) -> list[dict[str, Any]]:
    report = region.ask("conflict ls")
    rows = list(report["conflicts"])
    while report["more"]:
        report = region.ask("conflict ls", "--after", rows[-1]["id"])
        rows += report["conflicts"]
    return [row for row in rows if row["kind"] != "branch"]  # only the region that keeps one knows of it


def _unshipped(region: Region) -> Iterator[tuple[str, bytes]]:
    """Paths and contents of what is kept on its nodes, as far as `dwd conflict ls` says so."""
    rows = region.ask("conflict ls")["conflicts"]
    for folder in (Path(row["kept"]["path"]) for row in rows if row["kind"] == "branch"):
        yield from ((str(path.relative_to(folder)), path.read_bytes()) for path in folder.rglob("*") if path.is_file())


def _say(line: str) -> None:
    sys.stderr.write(f"{time.strftime('%T')} {line}\n")


def main() -> int:
    """Run the command: progress on stderr, one JSON object on stdout."""
    parser = argparse.ArgumentParser(prog="scripts/region_faults", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10.0, metavar="M", help="how long there are faults (10)")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(1 << 32), metavar="S", help="draws the faults")
    parser.add_argument("--nodes", type=int, nargs=3, choices=(1, 2, 3), default=(3, 3, 1), help="of each (3 3 1)")
    options = parser.parse_args()
    if not can_make_oceans():
        _say("network namespaces and TUN devices are needed, and root for them")
        return 3
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so that it cleans up then, too
    _say(f"seed {options.seed}")
    summary = Summary(options.seed, options.minutes * 60, options.nodes)
    Ordeal(summary, _say).run()
    sys.stdout.write(f"{json.dumps(attrs.asdict(summary), indent=1)}\n")
    return 1 if summary.violations else 0


if __name__ == "__main__":
    sys.exit(main())
