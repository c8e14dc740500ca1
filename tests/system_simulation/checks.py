"""What must hold once the faults have ended. Shards are counted on the disks, since a daemon's count can be wrong."""

import re
from collections import Counter, defaultdict
from functools import partial
from pathlib import Path

from dwd.model.lost_and_found import LOST_AND_FOUND
from dwd.model.segment import Segment
from tests.system_simulation.deployment import DIRECTORIES, Deployment
from tests.system_simulation.history import HISTORY
from tests.system_simulation.inspection import inside, is_built, services_of
from tests.system_simulation.machine.disks import Disk
from tests.system_simulation.machine.scheduler import sleep
from tests.system_simulation.model import describe
from tests.system_simulation.mounts import Mount
from tests.system_simulation.nodes import CommandFailed, Node, Region, wait_until
from tests.system_simulation.programs import COUNTER, LOG, Workload, check_log, read_or_none

# With real timers, and with short ones
_RETURN_S = (800.0, 250.0)  # more than a period of the slowest repair
_SPACE_S = (4000.0, 400.0)  # more than a sweep, and its second check

_LOST_AND_FOUND = f"/{LOST_AND_FOUND.decode()}/"

# These record the past, or wait for an operator's decision.
_HISTORICAL_CODES = {
    *("DWFS_PRIVILEGE_CHANGED", "DWFS_CLOCK_JUMPED", "DWFS_LOCKS_LOST", "DWFS_CHANGES_UNAPPLIED", "DWFS_ANOMALY"),
    *("DWFS_REGION_UNSHIPPED", "DWFS_VOLUME_FILLS", "DWFS_MASS_DELETION", "DWFS_MASS_REWRITE"),
    *("DWFS_SLO_BUDGET_EXHAUSTED", "DWFS_SLO_BUDGET_LOW", "DWFS_SLO_FAST_BURN", "DWFS_SLO_SLOW_BURN"),
    "DWFS_REGION_CONFLICTS",
    *("DWFS_SCRUB_LATE", "DWFS_TRASH_PURGED_EARLY", "DWFS_AUDIT_GAP", "DWFS_RETENTION_CLOCK_BEHIND"),
}


def shards_on_disks(region: Region) -> dict[str, dict[int, list[tuple[Node, Path]]]]:
    """Return the places of each index of each segment."""
    shards = defaultdict(lambda: defaultdict(list))
    for node in region.nodes:
        for path in (path for brick in node.bricks for path in sorted(brick.glob("shards/*/*"))):
            segment, _, index = path.name.partition(".")
            shards[segment][int(index)].append((node, path))
    return shards


def _problem(node: Node) -> str:
    status = node.dwd("status")
    findings = [found for found in node.dwd("health detail")["findings"] if found["code"] not in _HISTORICAL_CODES]
    if findings:
        return "; ".join(f"{found['code']}: {found['evidence']}" for found in findings)
    if node.region.is_witness or (status["healing"]["state"] == "whole" and not status["conversions"]):
        return ""
    return f"{status['healing']} {status['conversions']}"


def _require_healthy(region: Region) -> bool:
    for node in region.nodes:
        if problem := _problem(node):
            raise CommandFailed("unhealthy", f"{node} reports {problem}")
    return True


def wait_until_protected(deployment: Deployment) -> None:
    """Wait until every node reports no problem, other than those that record the past."""
    seconds = _RETURN_S[deployment.plan.has_short_timers]
    for region in deployment.regions:
        wait_until(partial(_require_healthy, region), f"{region} is healthy", seconds, "protection returns")


def wait_for_replication(deployment: Deployment) -> None:
    for region in deployment.regions if len(deployment.regions) > 1 else ():
        wait_until(partial(region.is_replicating, len(deployment.regions)), f"{region} has caught up", 300)


def remove_failed_writes(workload: Workload) -> None:
    """Delete the files that lack the data of a write which failed in a failover, as the runbook says."""
    deployment = workload.deployment
    wait_for_replication(deployment)
    primary = deployment.primary()
    mount = next(mount for mount in deployment.mounts if mount.region is primary)
    for file in [file for file in workload.files if deployment.has_failed_over and file.has_failed_to_add_data]:
        try:
            read_or_none(mount, file.path)
        except OSError:
            HISTORY.reached["files with missing data"] += 1
            file.begin(None, is_atomic=True)
            mount.unlink(file.path)
            mount.sync_directory(file.path.rpartition("/")[0])
            file.settle()


def _segments(region: Region) -> list[Segment]:
    """Return the segments in use, also by snapshots and the trash, from the newest replica of each group."""

    def read(services) -> tuple[int, list[Segment]]:
        return services.consensus._store.applied_index, list(services.mount_services.metadata.state.segments(b"S"))

    replicas = defaultdict(list)
    for process in filter(is_built, [process for node in region.nodes for process in node.processes]):
        replicas[process.name.partition("/")[2]].append(read(services_of(process)))
    return [segment for found in replicas.values() for segment in max(found, key=lambda replica: replica[0])[1]]


def _missing_shards(region: Region) -> set[str]:
    bricks = {(row["id"], row["path"]) for node in region.nodes for row in node.dwd("brick ls")["bricks"]}
    shards, problems = shards_on_disks(region), set()
    for segment in _segments(region):
        name, holders = f"segment {segment.id:016x} ({segment.protection.name})", Counter[Node]()
        for index, brick in enumerate(segment.bricks):
            places = shards[f"{segment.id:016x}"][index]
            holders.update(nodes := [node for node, path in places if (brick, str(path.parents[2])) in bricks])
            if not nodes:
                problems.add(f"{name} lacks shard {index} on brick {brick}")
        for node, count in holders.items() if len(region.nodes) > 2 else ():
            if holders.total() - count < segment.protection.k:
                problems.add(f"{name} would be lost with {node}")
    return problems


def check_shards(deployment: Deployment) -> None:
    """A report is a moment old, so only a problem that outlasts a second report counts."""
    for region in deployment.data_regions:
        if problems := _missing_shards(region):
            sleep(5.0)
            wait_until_protected(deployment)
            problems &= _missing_shards(region)
        HISTORY.require(
            not problems, "health agrees with the disks", f"{region} is healthy, but {sorted(problems)[:5]}"
        )


def check_repair_has_begun(region: Region, disk: Disk) -> None:
    """Require that no segment still waits for the return of an offline disk."""
    healing = region.dwd("heal status")
    HISTORY.require(not healing["away"], "protection returns", f"the repair still waits for {disk.path}: {healing}")


def check_contents(workload: Workload, mount: Mount) -> None:
    """Read everything through a mount, after all mounts have applied their journals."""
    kept = [mount.read_file(path) for path in mount.files_below("") if _LOST_AND_FOUND in path]
    for file in workload.files:
        observation = file.watch()
        if file.versions[file.eventual].data not in kept:
            observation.first = max(observation.first, file.eventual)
        objection = observation.objection(data := read_or_none(mount, file.path))
        HISTORY.require(not objection, "acknowledged data is readable", f"in the end, on {mount}, {objection}")
        owner = file.uid if data is None else mount.stat(file.path).st_uid
        HISTORY.require(owner == file.uid, "results are right", f"{file.path} belongs to {owner}, not to {file.uid}")
    known = {LOG, COUNTER, *(file.path for file in workload.files)}
    for path in (path for directory in DIRECTORIES for path in mount.files_below(directory)):
        HISTORY.require(path in known, "results are right", f"nobody has created {path}")
    check_log(workload, mount.read_file(LOG))
    count, stored = int(mount.read_file(COUNTER) or 0), max(workload.counts, default=0)
    HISTORY.require(count >= stored, "acknowledged data is readable", f"the counter is {count}, but was {stored}")
    for snapshot in workload.snapshots:
        for expected in snapshot.expected if snapshot.region is mount.region else ():
            workload.read_snapshot(mount, snapshot, expected)


def check_convergence(workload: Workload, mounts: list[Mount]) -> None:
    """Every region has the same files and lists their conflicts, and each synced active-active content is in one."""
    trees = [{path: mount.read_file(path) for path in mount.files_below("")} for mount in mounts]
    copies = {path for path in trees[0] if "conflict" in path}
    for mount, tree in zip(mounts, trees, strict=True):
        differing = sorted(path for path in trees[0] | tree if trees[0].get(path) != tree.get(path))
        HISTORY.require(not differing, "regions converge", f"the regions differ in {differing}")
        report = mount.region.dwd("conflict ls")
        unlisted = set() if report["more"] else copies - {row["kept"]["path"] for row in report["conflicts"]}
        HISTORY.require(not unlisted, "regions converge", f"{mount.region} does not list {sorted(unlisted)}")
        HISTORY.require(not report["lost_updates"], "regions converge", f"{mount.region} counts lost updates")
    repairs = [line for _, line in HISTORY.lines if re.search(r"compared with region \d+: [1-9]", line)]
    HISTORY.require(not repairs, "regions converge", f"the regions have found differences: {repairs[:3]}")
    for data in workload.shared:
        HISTORY.require(data in trees[0].values(), "acknowledged data is readable", f"no file has {describe(data)}")
    HISTORY.reached["conflict copies"] += len(copies)


def check_replicas(region: Region) -> None:
    """Compare every row of the root group's replicas, at one index of the log."""

    def read(services) -> tuple[int, set[tuple[bytes, bytes]]]:
        store = services.consensus._store
        return store.applied_index, set(store.range(b"", b"\xff" * 32))

    def at_one_index() -> tuple | None:
        indices, rows = zip(*(inside(node.daemon, read) for node in region.nodes), strict=True)
        return rows if len(set(indices)) == 1 else None

    replicas = wait_until(at_one_index, f"the nodes of {region} have applied the same entries", rule="replicas agree")
    differing = sorted(set.union(*replicas) - set.intersection(*replicas))
    HISTORY.require(not differing, "replicas agree", f"only some nodes of {region} have {differing[:3]!s:.500}")


def check_fsck(region: Region) -> None:
    findings = [found for found in region.dwd("fsck")["findings"] if "stray" not in str(found)]
    HISTORY.require(not findings, "fsck is clean", f"{region}: {findings[:5]}")


def _remove_tree(mount: Mount, directory: str) -> None:
    for name in mount.listdir(directory):
        try:
            mount.unlink(f"{directory}/{name}")
        except IsADirectoryError:
            _remove_tree(mount, f"{directory}/{name}")
    mount.sync_directory(directory)


def check_space_returns(deployment: Deployment) -> None:
    """Delete all files and snapshots, and wait until no disk has a shard."""
    _remove_tree(deployment.mounts[0], "")

    def is_empty(region: Region) -> bool:
        for snapshot in region.dwd("snapshot ls")["snapshots"]:
            region.dwd("snapshot rm", snapshot["name"])
        if deployment.plan.has_trash and region.dwd("trash status")["inodes"]:
            region.dwd("trash empty")
        if shards := shards_on_disks(region):
            places = [str(path) for found in shards.values() for places in found.values() for _, path in places]
            raise CommandFailed("shards", f"{len(places)} remain, such as {places[:4]}")
        if used := [quota for quota in region.dwd("quota ls")["quotas"] if quota["used_bytes"]]:
            raise CommandFailed("quotas", f"a quota still counts bytes: {used}")
        return True

    seconds = _SPACE_S[deployment.plan.has_short_timers]
    for region in deployment.data_regions:
        wait_until(partial(is_empty, region), f"{region} has no shards", seconds, "space returns")
