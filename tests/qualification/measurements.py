"""The figures of a run: the memory and descriptors of the product's processes, and the pauses of mounts."""

import os
import threading
from collections import defaultdict
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from statistics import median

from dwd.model.units import MIB

_SAMPLE_INTERVAL_S = 10
_ONSET_S = 10  # a pause that begins this soon after a failure is attributed to it


@contextmanager
def sampling(hosts, record):
    stopped = threading.Event()

    def sample():
        while not stopped.wait(_SAMPLE_INTERVAL_S):
            for host in hosts:
                for pid, role in host.processes().items():
                    with suppress(FileNotFoundError, ProcessLookupError):  # it has exited
                        memory = int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE")
                        usage = {"memory_mib": memory / MIB, "descriptors": len(os.listdir(f"/proc/{pid}/fd"))}
                        if role != "command":
                            record.add("sample", process=f"{host.name} {role}", pid=pid, **usage)

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


def growth(samples):
    """Return each process's median usage in the second and last quarters of a run."""
    quarters = defaultdict(lambda: ([], [], [], []))
    for sample in samples:
        share = (sample["time"] - samples[0]["time"]) / (samples[-1]["time"] - samples[0]["time"] + 1)
        quarters[sample["process"]][int(4 * share)].append(sample)
    return {
        process: _compare(second, last) for process, (_, second, _, last) in sorted(quarters.items()) if second and last
    }


def _compare(second, last):
    """Compare only the processes that ran in both quarters, if any did. A host can have several groups."""
    pids = {sample["pid"] for sample in second} & {sample["pid"] for sample in last}
    quarters = [[sample for sample in quarter if not pids or sample["pid"] in pids] for quarter in (second, last)]
    return {
        "restarted": second[0]["pid"] not in pids,
        **{
            key: [round(median(sample[key] for sample in quarter)) for quarter in quarters]
            for key in ("memory_mib", "descriptors")
        },
    }


def pauses(faults, acknowledgments):
    """Return, by kind of failure, the longest time without a synced write on a mount that had no fault of its own.

    `acknowledgments` has the times of these writes, by host.
    """
    seconds = defaultdict(list)
    for fault in (fault for fault in faults if fault["scope"]):
        overlapping = [other for other in faults if other["time"] < fault["ended"] and fault["time"] < other["ended"]]
        failed = {host for other in overlapping for host in other["hosts"] if host in other["disrupts"]}
        gaps = [
            end - max(start, fault["time"])
            for host in acknowledgments.keys() - failed
            for start, end in pairwise(acknowledgments[host])
            if start < fault["time"] + _ONSET_S and fault["time"] < end
        ]
        if gaps:
            seconds[fault["kind"]].append(round(max(gaps), 1))
    return dict(seconds)
