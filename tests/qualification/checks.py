"""The checks at the end of a run. Each raises Violation, or yields a message for each violation."""

import os
import stat
import time
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

from dwd.model.units import MIB
from tests.qualification.hosts import require, retry
from tests.qualification.program import WORK, checksum
from tests.qualification.records import faults_of, is_disrupted

SNAPSHOT = "under-load"
_ALERT_DELAY_S = 15
_LEFTOVER_BYTES_MAX = 2 * MIB  # sealed files
# These findings describe the last hour or month, so they rightly outlast the faults.
_HISTORY_CODES = ("DWFS_SLO_BUDGET", "DWFS_SLO_FAST_BURN", "DWFS_SLO_SLOW_BURN", "DWFS_TRASH_PURGED_EARLY")


def unexplained_errors(deployment, programs):
    """A program may fail only while a fault disrupts its own host."""
    faults = faults_of(deployment.root)
    for program in programs:
        for event in program.record.events("failed"):
            if not is_disrupted(faults, program.host, event["start"], event["time"], program.client):
                duration = f"at {_clock(event['time'])}, after {event['time'] - event['start']:.1f} s"
                yield f"{program.name} failed {duration}: {event['error']}"


def missing_alerts(deployment):
    """Each outage must have begun or prolonged an alert that reached the receiver."""
    periods = {}
    for alert in deployment.alerts.events("alert"):
        end = alert["ended"] or (None if alert["status"] == "firing" else alert["started"])
        key = (alert["rule"], alert["volume"], alert["summary"], datetime.fromisoformat(alert["started"]).timestamp())
        periods[key] = datetime.fromisoformat(end).timestamp() if end else alert["time"]
    for fault in faults_of(deployment.root):
        if fault["alerts"] and not any(
            rule in fault["alerts"]
            and start <= fault["ended"] + _ALERT_DELAY_S
            and fault["time"] <= end
            and any(subject in summary for subject in fault.get("subjects", [""]))
            for (rule, _, summary, start), end in periods.items()
        ):
            yield f"{fault['kind']} of {fault['hosts']} at {_clock(fault['time'])} raised none of {fault['alerts']}"


def tracebacks(deployment):
    for path in logs(deployment):
        _, marker, rest = path.read_text(errors="replace").partition("Traceback (most recent call last)")
        if marker:
            yield f"{path} has a traceback{rest[:600]}"


def logs(deployment):
    yield from Path("/run/dwfs").rglob("*.log*")  # of client-only mounts
    for host in deployment.hosts.values():
        yield from (*host.directory.glob("*.log*"), *host.data.glob("*.log*"))


def missed_jobs(deployment, seconds):
    """If the faults lasted for three of a job's intervals, it must have succeeded within the last five."""
    for admin in deployment.admins:
        if not (jobs := admin.dwd("schedule ls", check=False)["jobs"]):
            yield f"{admin.name} has lost its scheduled jobs"
        for job in jobs:
            if seconds > 3 * job["every"] and (job["last_success"] or 0) < time.time() - 5 * job["every"]:
                yield f"a scheduled job of {admin.name} has not succeeded recently: {job}"


def require_equal_regions(deployment):
    first, *others = deployment.admins
    for admin in others:
        _require_equal(first.mountpoint, admin.mountpoint)


def require_equal_restore(deployment):
    """Restore a backup that builds on the scheduled ones, and compare its files and its snapshot with the volume's."""
    admin, host, target = deployment.admin, deployment.hosts["restore"], deployment.backup_target
    retry(lambda: admin.dwd("backup create", target), 60)
    host.disk.path.mkdir()
    host.dwd("backup verify", target)
    host.dwd("backup restore", target, *deployment.key_options)
    host.serve()
    if (deployment.root / "user.json").exists():
        host.dwd("suspended resume", "user", "load", "--yes")  # with its grant
    for options in ("ro", f"snapshot={SNAPSHOT}"):
        with _mounted(admin, options) as original, _mounted(host, options) as restored:
            _require_equal(original, restored)
    host.dwd("stop")


def require_clean_fsck(deployment):
    for admin in deployment.admins:
        limits = admin.dwd("fsck")["limits"]
        require(not limits, f"the check on {admin.name} was incomplete: {limits}")


def remove_everything(deployment):
    require(any(any(path.iterdir()) for path in deployment.data_directories()), "no directory holds file data")
    mountpoint = deployment.mounts[0].mountpoint
    deployment.mounts[0].run("rm", "-rf", *(mountpoint / WORK).iterdir())
    for admin in deployment.admins:
        admin.dwd("schedule rm", "snapshots")
        if names := [snapshot["name"] for snapshot in admin.dwd("snapshot ls")["snapshots"]]:
            admin.dwd("snapshot rm", *names, "--yes")
    deployment.admin.dwd("trash empty", "--yes")


def require_free_space(deployment):
    for node in deployment.serving_nodes:
        node.dwd("schedule run", "checkpoint")  # the previous checkpoints keep deleted data for recovery
    for admin in deployment.admins:
        status = admin.dwd("status")
        require(status["space"]["used"] <= _LEFTOVER_BYTES_MAX, f"{admin.name} reports {status['space']}")
    directories = deployment.data_directories()
    stored = int(deployment.nodes[0].run("du", "-scB1", *directories, check=False).split()[-2])
    limit = _LEFTOVER_BYTES_MAX * len(directories)
    require(stored <= limit, f"the bricks of the empty volume hold {stored // MIB} MiB")


def require_health(deployment):
    for node in deployment.serving_nodes:
        report = node.dwd("health detail", check=False)
        require("findings" in report, f"{node.name}: {report}")
        findings = [finding for finding in report["findings"] if finding["severity"] != "info"]
        current = [finding for finding in findings if not finding["code"].startswith(_HISTORY_CODES)]
        require(not current, f"{node.name} reports {current}")


@contextmanager
def _mounted(host, options):
    path = host.directory / "view"
    path.mkdir(exist_ok=True)
    host.dwfs("mount", "--data", host.data, "-o", options, path)
    try:
        yield path
    finally:
        host.dwfs("umount", path)


def _require_equal(first, second):
    expected, actual = dict(_tree(first)), dict(_tree(second))
    require(expected, f"{first} is empty")
    names = sorted(name for name in expected.keys() | actual.keys() if expected.get(name) != actual.get(name))
    examples = [(name, expected.get(name), actual.get(name)) for name in names[:3]]
    require(not names, f"{len(names)} entries differ between {first} and {second}: {examples}")


def _tree(directory, prefix=""):
    for entry in list(os.scandir(directory)):
        status, name, path = entry.stat(follow_symlinks=False), f"{prefix}/{entry.name}", Path(entry)
        if stat.S_ISDIR(status.st_mode):
            yield from _tree(path, name)
            data = None
        else:
            data = (status.st_size, path.readlink() if entry.is_symlink() else checksum(path.read_bytes()))
        yield name, (status.st_mode, status.st_uid, status.st_gid, status.st_mtime_ns, data)


def _clock(timestamp):
    return f"{datetime.fromtimestamp(timestamp).astimezone():%T}"
