"""Runs, each in a forked copy of an interpreter that has the simulated machine installed."""

import ctypes
import logging
import os
import pickle
import resource
import select
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

# The real functions, which installation replaces
_fork, _exit, _kill, _set_handler, _clock = os.fork, os._exit, os.kill, signal.signal, time.monotonic

_SET_PARENT_DEATH_SIGNAL = 1
_SIMULATED_S_MAX = 6 * 3600
_WATCH_S = 60  # of processor time
_PROGRESS_S_MIN = 0.1  # of simulated time; a run that advances less in that time is stuck in a loop

UNSUPPORTED = "unsupported machine"  # in place of a rule

Script = Callable[[], None]


@dataclass
class Outcome:
    seed: int
    rule: str = ""  # that was broken
    violation: str = ""
    digest: str = ""
    simulated_s: float = 0.0
    real_s: float = 0.0
    lines: list[tuple[bool, str]] = field(default_factory=list)
    reached: dict[str, int] = field(default_factory=dict)

    def story(self, *, with_details: bool = False) -> str:
        return "\n".join(line for is_detail, line in self.lines if with_details or not is_detail)


def prepare() -> None:
    """Install the simulated machine, after restarting the interpreter with fixed hashes if necessary."""
    if sys.flags.hash_randomization:
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    for name in [name for name in os.environ if name.startswith(("DWFS_", "NOTIFY_SOCKET"))]:
        del os.environ[name]
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    from tests.system_simulation.machine import assembly

    assembly.install()


def _simulate(seed: int, script: Script, report: Callable[[Outcome], None]) -> None:
    from tests.system_simulation.history import HISTORY
    from tests.system_simulation.machine import disks, entropy
    from tests.system_simulation.machine.scheduler import SCHEDULER, Host, Process

    def finish() -> None:
        report(
            Outcome(
                *(seed, HISTORY.rule, HISTORY.violation, HISTORY.digest(), SCHEDULER.now, _clock() - began),
                *(HISTORY.lines, dict(HISTORY.reached)),
            )
        )

    def check_exit(process: Process) -> None:
        if process.crash:
            HISTORY.record_violation("no crash", f"{process.name} has crashed:\n{process.crash}")

    def check_progress(number: int, frame: object) -> None:
        nonlocal watched_s
        if number == signal.SIGQUIT or SCHEDULER.now < watched_s + _PROGRESS_S_MIN:
            HISTORY.record_violation("no busy loop", f"the run is in\n{''.join(traceback.format_stack(frame)[-12:])}")
            finish()
        watched_s = SCHEDULER.now

    try:
        disks.isolate()
    except OSError as error:
        report(Outcome(seed, UNSUPPORTED, str(error)))
    ctypes.CDLL(None).prctl(_SET_PARENT_DEATH_SIGNAL, signal.SIGKILL)
    SCHEDULER.at(_SIMULATED_S_MAX, lambda: HISTORY.record_violation("every run ends", "the script still waits"))
    began, watched_s = _clock(), 0.0
    for number in (signal.SIGVTALRM, signal.SIGQUIT):
        _set_handler(number, check_progress)
    signal.setitimer(signal.ITIMER_VIRTUAL, _WATCH_S, _WATCH_S)
    entropy.seed(seed)
    SCHEDULER.random.seed(f"scheduler {seed}")
    SCHEDULER.at_exit.append(check_exit)
    logging.getLogger().addHandler(HISTORY)
    SCHEDULER.run(Process(Host("simulator", ""), "simulator", script))
    finish()


def _start(seed: int, script: Script) -> tuple[int, int]:
    """Return a pipe that carries the outcome, and the process."""
    reading, writing = os.pipe()
    if pid := _fork():
        os.close(writing)
        return reading, pid

    def report(outcome: Outcome) -> None:
        with open(writing, "wb") as pipe:
            pickle.dump(outcome, pipe)
        _exit(0)

    try:
        _simulate(seed, script, report)
    finally:
        report(Outcome(seed, "simulator", traceback.format_exc()))


def run_all(runs: Iterable[tuple[int, Script]], jobs: int = 1) -> Iterator[Outcome]:
    """Yield the outcomes as the runs end."""
    waiting, running = iter(runs), {}
    try:
        while True:
            while len(running) < jobs and (run := next(waiting, None)) is not None:
                pipe, pid = _start(*run)
                running[pipe] = pid, run[0]
            if not running:
                return
            pid, seed = running.pop(pipe := select.select(list(running), [], [])[0][0])
            with open(pipe, "rb") as file:
                data = file.read()
            status = os.waitpid(pid, 0)[1]
            yield pickle.loads(data) if data else Outcome(seed, "simulator", f"the run ended with status {status}")
    finally:
        for pipe, (pid, _) in running.items():
            _kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            os.close(pipe)


def run(seed: int, script: Script) -> Outcome:
    (outcome,) = run_all([(seed, script)])
    return outcome
