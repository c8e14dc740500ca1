"""The programs of a deployment, each in a process on its host."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor

from tests.mount.volume import ROOT
from tests.qualification.hosts import require, retry
from tests.qualification.runner import describe, stop_file


class Load:
    def __init__(self, deployment, rate):
        self._deployment, self._rate, self._processes = deployment, rate, {}
        self.programs = [kind(deployment.root, host.name) for kind, host in deployment.programs()]

    def prepare(self):
        (self._deployment.root / "programs").mkdir()
        for program in self.programs:
            program.prepare()

    def start(self):
        """Start the programs, and wait until each has completed a step."""
        stop_file(self._deployment.root).unlink(missing_ok=True)
        started = time.time()
        for program in self.programs:
            runner = ("env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "tests.qualification.runner")
            arguments = (program.root, program.host, f"{program.__module__}:{type(program).__name__}", self._rate)
            self._processes[program] = self._deployment.hosts[program.host].spawn("programs", *runner, *arguments)
        self.wait_for_progress(started)

    def wait_for_progress(self, since):
        """Wait until every program has had a step acknowledged after a time."""
        for program in self.programs:
            retry(lambda program=program: _require_progress(program, since), 300, 1)

    def stop(self):
        stop_file(self._deployment.root).touch()
        for program, process in self._processes.items():
            retry(lambda name=program.name, poll=process.poll: require(poll() == 0, f"{name} has not exited"), 300, 0.2)

    def verify(self, host, *, running=False):
        """Yield the violations that a host's mount shows."""

        def verify(program):
            try:
                violations = list(program.verify(program.directory_in(host.mountpoint)))
            except program.errors as error:
                violations = [("lost", describe(error))]
            return [(check, f"{program.name}, read on {host.name}: {text}") for check, text in violations]

        programs = [program for program in self.programs if program.is_verified_while_running or not running]
        with ThreadPoolExecutor(len(programs)) as pool:
            for violations in pool.map(verify, programs):
                yield from violations


def _require_progress(program, since):
    if not any(event["time"] > since for event in program.record.events("acknowledged")[-1:]):
        require(False, f"{program.name} does not resume; its last failure: {program.record.events('failed')[-1:]}")
