"""`dwd`, with a SIGKILL at one step of a move.

The file `kill-at` next to the data directory holds "STEP VICTIM", and is removed when the kill happens. The victim is
the `coordinator` or the `replica` that has just performed the step; in both cases the reply is lost. The victim `node`
is all of its processes, for good. They first get time to collect garbage, or the group in a third field uploads a
checkpoint.

A killed daemon is restarted from here. The test cannot do that: a new process would first close the files that the load
has open, which needs the daemon.
"""

import os
import runpy
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

import trio

from dwd.model.errors import Unreachable
from dwd.partitions.groups import Groups
from dwd.wire.group_messages import Inspect, ReplicaReport

TRIGGER = "kill-at"


def install(trigger):
    send = Groups.request

    async def send_and_kill(self, group, node, request, reply):
        response, fields = await send(self, group, node, request, reply), []
        with suppress(FileNotFoundError):
            fields = trigger.read_text().split()
        if fields[:1] != [type(getattr(request, "operation", request)).__name__]:
            return response
        if fields[1] == "node":
            if fields[2:]:
                await self.upload_checkpoint(int(fields[2]), 0)
            else:
                await trio.sleep(10)
            os.killpg(0, signal.SIGKILL)
        victim = (
            (await send(self, group, node, Inspect(), ReplicaReport)).pid if fields[1] == "replica" else os.getpid()
        )
        trigger.unlink()
        os.kill(victim, signal.SIGKILL)
        raise Unreachable("the replica was killed")

    Groups.request = send_and_kill


if __name__ == "__main__":
    install(Path(sys.argv[sys.argv.index("--data") + 1]).parent / TRIGGER)
    while child := os.fork():
        if (status := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])) != -signal.SIGKILL:
            sys.exit(status)
        time.sleep(1)
    runpy.run_module("dwd", run_name="__main__")
