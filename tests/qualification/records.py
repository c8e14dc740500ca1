"""Append-only records of a run, kept outside the volume: the steps of each program, and the faults."""

import json
import math
import time
from pathlib import Path

import attrs

_RECOVERY_S = 30  # after a fault, a mount may still report the errors that it caused


@attrs.frozen
class Record:
    """A file with one JSON object per line."""

    path: Path

    def add(self, event, **fields):
        with self.path.open("a") as file:
            file.write(json.dumps({"event": event, "time": time.time(), **fields}) + "\n")

    def events(self, event):
        lines = self.path.read_text().split("\n")[:-1] if self.path.exists() else []
        prefix = f'{{"event": "{event}"'
        return [json.loads(line) for line in lines if line.startswith(prefix)]

    def acknowledged(self):
        """Return the numbers of the steps that succeeded, in order."""
        return [event["step"] for event in self.events("acknowledged")]

    def last_begun(self):
        return max((event["step"] for event in self.events("begun")), default=0)


def faults_of(root):
    """Return the faults of a run. `ended` is infinite while a fault lasts."""
    record = Record(root / "faults.jsonl")
    ends = {event["id"]: event["time"] for event in record.events("ended")}
    return [event | {"ended": ends.get(event["id"], math.inf)} for event in record.events("begun")]


def is_disrupted(faults, host, start, end, client="mount"):
    """Return whether a fault that may fail the calls to a host's mount or gateway overlaps a period."""
    faults = [fault for fault in faults if fault.get("client") in (None, client)]
    return any(
        host in fault["disrupts"] and fault["time"] <= end and start <= fault["ended"] + _RECOVERY_S for fault in faults
    )
