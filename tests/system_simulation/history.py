"""What happened in a run, and the first rule that it broke."""

import hashlib
import logging
from collections import Counter
from typing import NoReturn

from tests.system_simulation.machine.network import NETWORK
from tests.system_simulation.machine.scheduler import SCHEDULER, current_process, now


class History(logging.Handler):
    """The faults, commands, calls and log messages of all processes, in the order of true time."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[tuple[bool, str]] = []  # whether it is a detail, and the text
        self.reached = Counter[str]()
        self.rule = self.violation = ""

    def note(self, text: str, *, is_detail: bool = False, source: str = "") -> None:
        self.lines.append((is_detail, f"{now():9.3f} {source or current_process().name:<14} {text}"))

    def handle(self, record: logging.LogRecord) -> bool:
        self.note(record.getMessage(), is_detail=record.levelno < logging.WARNING)
        if record.exc_info and record.levelno >= logging.ERROR:
            self.record_violation("no crash", f"{current_process().name} has logged {self.format(record)}")
        return True

    def fail(self, rule: str, text: str) -> NoReturn:
        """End the run."""
        self.record_violation(rule, text)
        current_process().exit(1)

    def record_violation(self, rule: str, text: str) -> None:
        if not self.rule:
            self.rule, self.violation = rule, text
            self.note(f"VIOLATION ({rule}): {text}")
        SCHEDULER.after(0, lambda: SCHEDULER.processes[0].exit(1))

    def require(self, condition: object, rule: str, text: str) -> None:
        if not condition:
            self.fail(rule, text)

    def digest(self) -> str:
        """Return a value that differs if any line, event or packet does."""
        text = "\n".join(line for _, line in self.lines) + f"{SCHEDULER.events} {SCHEDULER.now!r} {NETWORK.checksum}"
        return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:16]


HISTORY = History()
