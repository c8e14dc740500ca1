"""A node that the container image's entry point runs."""

import subprocess
import sys

from tests.harness.ports import free_port
from tests.mount.volume import environment, run, wait_until

ENTRY_POINT = (sys.executable, "-m", "dwd.container")
SECRET = "s" * 32


class Container:
    def __init__(self, data, role, variables):
        self.data, self.role, self.log = data, role, data.with_suffix(f".{role}.log")
        variables = {"DATA": data, "METRICS_LISTEN": f"127.0.0.1:{free_port()}", **variables}
        self.environment = environment() | {f"DWFS_{name}": str(value) for name, value in variables.items()}
        self.start()

    def start(self):
        with self.log.open("w") as log:
            self.process = subprocess.Popen([*ENTRY_POINT, self.role], env=self.environment, stdout=log, stderr=log)

    def passes(self, probe):
        assert self.process.poll() is None, self.log.read_text()
        return not run(*ENTRY_POINT, "probe", self.role, probe, env=self.environment, check=False).returncode

    def wait_until_ready(self):
        wait_until(lambda: self.passes("ready"), f"the {self.role} is ready", 120)

    def stop(self):
        self.process.terminate()
        return self.process.wait(90)
