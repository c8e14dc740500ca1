"""Preparing a node for a bucket, and waiting for its checkpoints."""

import time

from tests.harness.external import keys_below
from tests.mount.volume import dwd, wait_until


def prepare(command, machine, *arguments, **options):
    return dwd(
        command, "--data", machine.data, "--name", machine.name, "--listen", machine.address, *arguments, **options
    )


def seals(url):
    return sorted(key for key in keys_below(url, "checkpoints/") if key.endswith("/seal") and "groups/" not in key)


def checkpoint(volume, url):
    """Wait until the bucket has a checkpoint of the current state."""
    applied = volume.request("status")["log"]["applied"]

    def is_idle():
        (job,) = volume.request("schedule ls", check=False)["jobs"]
        return job["state"] == "ok" and job["next_run"] > time.time() + 60

    def is_taken():
        volume.request("schedule run", "checkpoint")
        wait_until(is_idle, "no further checkpoint is due")
        return any(int(key.split("/")[1].split("-")[0]) >= applied for key in seals(url))

    wait_until(is_taken, "a checkpoint is uploaded")
