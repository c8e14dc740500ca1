"""The course of one seed: setup, the workload with its faults and commands, recovery, and the final checks."""

from functools import partial

from tests.system_simulation import checks
from tests.system_simulation.commands import Command
from tests.system_simulation.deployment import Deployment
from tests.system_simulation.disturbances import RECOVERY_S, Disturbances
from tests.system_simulation.faults import Fault
from tests.system_simulation.history import HISTORY
from tests.system_simulation.inspection import record_daemons
from tests.system_simulation.machine.scheduler import SCHEDULER, Process, Waiters, now, sleep, spawn
from tests.system_simulation.nodes import wait_until
from tests.system_simulation.plan import DESTRUCTIVE, Plan, Step
from tests.system_simulation.programs import Workload

_REQUEST_S_MAX = 150.0  # a soft mount waits 30 s for each step of a flush
_LAST_CALLS_S_MAX = 300.0


class Simulation:
    def __init__(self, plan: Plan) -> None:
        self._plan, self._deployment = plan, Deployment(plan)
        self._workload = Workload(self._deployment, Disturbances())
        self._busy: set[object] = set()  # the targets of faults
        self._faults = self._commands = 0  # in progress
        self._last_fault_s: float | None = None  # when it began, and then when it ended
        self._changed = Waiters()

    def run(self) -> None:
        record_daemons()
        self._deployment.start()
        self._workload.start()
        SCHEDULER.at_exit.append(self._check_exit)
        spawn(self._watch)
        self._run_steps()
        HISTORY.note("the faults have ended")
        self._workload.slowdown = 1.0
        sleep(5.0)
        self._workload.stop(_LAST_CALLS_S_MAX)
        try:
            self._check()
        except OSError as error:
            HISTORY.fail("acknowledged data is readable", f"a call has failed after the recovery: {error.strerror}")

    def _run_steps(self) -> None:
        """A step that has to wait for earlier ones delays all later ones."""
        previous = 0.0
        for step in self._plan.steps:
            sleep(step.at - previous)
            previous = step.at
            if hasattr(Command, step.kind.replace(" ", "_").lower()):
                self._commands += 1
                spawn(partial(self._command, step))
            elif step.kind in DESTRUCTIVE:
                self._destroy(step)
            else:
                if self._plan.is_serial and self._last_fault_s is not None:
                    self._changed.wait_until(lambda: not self._faults)
                    sleep(max(0.0, self._last_fault_s + RECOVERY_S - now()))
                self._faults, self._last_fault_s = self._faults + 1, now()
                spawn(partial(self._fault, step))
        sleep(max(0.0, self._plan.seconds - previous))
        self._changed.wait_until(lambda: not (self._faults or self._commands))

    def _command(self, step: Step) -> None:
        Command(step, self._workload).run()
        self._commands -= 1
        self._changed.notify()

    def _fault(self, step: Step) -> None:
        Fault(step, self._workload, self._busy).inject()
        self._faults, self._last_fault_s = self._faults - 1, now()
        self._changed.notify()

    def _destroy(self, step: Step) -> None:
        self._changed.wait_until(lambda: not (self._faults or self._commands))
        self._workload.slowdown *= 5
        self._wait_until_protected()
        self._workload.slowdown /= 5
        self._faults += 1
        self._fault(step)

    def _wait_until_protected(self) -> None:
        for mount in self._deployment.mounts:
            mount.mount()
        if len(self._deployment.regions) > 1:
            checks.remove_failed_writes(self._workload)
        checks.wait_until_protected(self._deployment)

    def _watch(self) -> None:
        """Mount again after a failed attempt, as automount would, and limit the time of each request."""
        while True:
            sleep(5.0)
            for mount in self._deployment.mounts:
                if not mount.process.is_running and mount not in self._busy and not self._workload.is_stopping:
                    spawn(mount.try_to_mount)
                for name, began in () if mount.options.hard else mount.requests.values():
                    is_late = name != "setlk" and now() > max(began, mount.process.resumed_at) + _REQUEST_S_MAX
                    text = f"{name} has waited on {mount} since {began:.3f}"
                    HISTORY.require(not is_late or mount.process.is_paused, "every call ends", text)

    def _check_exit(self, process: Process) -> None:
        """A restart must not hide an error. A mount reports lost writes when it ends, however old they are."""
        name, disturbances = process.name.partition("/")[0], self._workload.disturbances
        excuses = [disturbances.may_stop(node) for node in self._deployment.nodes if node.name == name]
        excuses += [disturbances.excuse(mount, 0.0) for mount in self._deployment.mounts if mount.name == name]
        if process.status > 0 and not all(excuses):
            HISTORY.record_violation("no crash", f"{process.name} has exited with {process.status} {process.stderr}")

    def _check(self) -> None:
        deployment = self._deployment
        self._wait_until_protected()
        checks.check_shards(deployment)
        HISTORY.note("protection has returned")
        for mount in deployment.mounts:
            mount.unmount()
        for mount in deployment.mounts:
            wait_until(mount.try_to_mount, f"{mount} is mounted again")
        checks.wait_for_replication(deployment)
        mounts = list({mount.region: mount for mount in reversed(deployment.mounts)}.values())
        for mount in mounts:
            checks.check_contents(self._workload, mount)
            checks.check_fsck(mount.region)
            checks.check_replicas(mount.region)
        if len(mounts) > 1:
            checks.check_convergence(self._workload, mounts)
        HISTORY.note("the contents are right")
        checks.check_space_returns(deployment)
        HISTORY.note("space has returned")


def simulate(plan: Plan) -> None:
    Simulation(plan).run()
