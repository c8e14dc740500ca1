"""One run: build a deployment, load it under rounds of faults, and check the outcome."""

import shutil
import sys
import time
from collections import Counter
from contextlib import contextmanager

import attrs

from tests.cluster.mounted import Violation
from tests.qualification import checks
from tests.qualification.hosts import retry
from tests.qualification.load import Load
from tests.qualification.measurements import growth, pauses, sampling
from tests.qualification.records import Record, faults_of
from tests.qualification.schedule import rounds
from tests.qualification.upgrade import upgrade
from tests.qualification.writers import Probe


def log(text):
    sys.stderr.write(f"{time.strftime('%T')} {text}\n")
    sys.stderr.flush()


class Qualification:
    def __init__(self, deployment, options):
        self._deployment, self._options = deployment, options
        self._samples = Record(deployment.root / "samples.jsonl")
        self._violations = []
        self._seconds = 0

    def run(self):
        """Return the report."""
        deployment = self._deployment
        deployment.build()
        load = Load(deployment, self._options.rate)
        log("preparing the programs")
        load.prepare()
        with self._check("recovery"):  # without it, the checks that use the volume are not reached
            load.start()
            with sampling(deployment.hosts.values(), self._samples):
                self._inject_faults(load)
            retry(lambda: deployment.admin.dwd("snapshot create", checks.SNAPSHOT))
            load.stop()
            self._check_volume(load)
        self._check_records(load)
        self._add(("alerts", text) for text in checks.missing_alerts(deployment))
        return self._report(load)

    def _inject_faults(self, load):
        deployment, options, start = self._deployment, self._options, time.monotonic()
        if deployment.needs_upgrade:
            log("upgrading from the previous release")
            upgrade(deployment, load)
        deployment.enable_new_features()
        deployment.recover()
        lanes = [[f for f in lane if not options.only or f.__name__ in options.only] for lane in deployment.lanes]
        nodes = [node for node in deployment.nodes if node.region != "witness"]
        for number, planned in enumerate(rounds(filter(None, lanes), nodes, deployment.spared, options.seed), 1):
            if self._seconds >= options.minutes * 60:
                return
            faults = attrs.evolve(planned, node=deployment.victim(planned))
            log(f"round {number} on {faults}")
            faults.inject(deployment)
            ended = time.time()
            deployment.recover()
            load.wait_for_progress(ended)
            mounts = deployment.primary_mounts
            self._add(load.verify(mounts[number % len(mounts)], running=True))
            self._check_records(load)
            self._seconds = time.monotonic() - start

    def _check_records(self, load):
        for program in load.programs:
            events = program.record.events("violation")
            self._add((event["check"], f"{program.name}: {event['message']}") for event in events)
        self._add(("errors", text) for text in checks.unexplained_errors(self._deployment, load.programs))
        self._add(("logs", text) for text in checks.tracebacks(self._deployment))

    def _check_volume(self, load):
        deployment, host = self._deployment, self._deployment.mounts[0]
        log("verifying the programs' data on a new mount")
        host.dwfs("umount", host.mountpoint)
        host.mount()
        self._add(load.verify(host))
        host.run("rm", "-rf", host.mountpoint / "lost+found.dwfs")  # nothing that was verified depends on it
        with self._check("features"):
            self._add(("features", text) for text in checks.missed_jobs(deployment, self._seconds))
            self._add(deployment.check_features())
        self._eventually("regions", checks.require_equal_regions)
        with self._check("backup"):
            checks.require_equal_restore(deployment)
        self._eventually("fsck", checks.require_clean_fsck)
        self._eventually("health", checks.require_health)
        checks.remove_everything(deployment)
        self._eventually("space", checks.require_free_space)

    def _eventually(self, name, check):
        log(f"checking {name}")
        with self._check(name):
            retry(lambda: check(self._deployment), self._options.settle, 10)

    @contextmanager
    def _check(self, name):
        try:
            yield
        except (Violation, OSError) as error:
            self._add([(name, str(error))])

    def _add(self, violations):
        for check, message in violations:
            if (violation := {"check": check, "message": message}) not in self._violations:
                self._violations.append(violation)
                log(f"VIOLATION ({check}): {message}")

    def _report(self, load):
        faults, acknowledged, failed = faults_of(self._deployment.root), Counter(), Counter()
        for program in load.programs:
            acknowledged[program.kind] += len(program.record.acknowledged())
            failed[program.kind] += len(program.record.events("failed"))
        probes = [program for program in load.programs if isinstance(program, Probe)]
        times = {probe.host: [event["time"] for event in probe.record.events("acknowledged")] for probe in probes}
        return {
            "seed": self._options.seed,
            "rate": self._options.rate,
            "minutes": round(self._seconds / 60, 1),
            "faults": dict(Counter(fault["kind"] for fault in faults)),
            "acknowledged_steps": dict(acknowledged),
            "failed_steps": dict(failed),
            "pauses_s": pauses(faults, times),
            "second_and_last_quarter": growth(self._samples.events("sample")),
            "violations": self._violations,
        }


def keep_logs(deployment):
    """Copy the logs from the file systems that end with the run."""
    directory = deployment.root / "logs"
    directory.mkdir()
    for path in checks.logs(deployment):
        shutil.copy(path, directory / str(path).removeprefix(str(deployment.root)).strip("/").replace("/", "-"))
