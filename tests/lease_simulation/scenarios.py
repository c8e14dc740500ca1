"""Running scripted scenarios in the lease simulator."""

import random
import stat
from collections import Counter
from functools import partial

import pytest
import trio

from dwd.servers.mount.session import SessionHandler
from dwd.statemachine.schema.commands import MakeNode, RecallLeases
from dwd.wire.messages import ReadTree
from dwfs.config import MountOptions
from tests.lease_simulation.daemons import Daemon, Disk, Log
from tests.lease_simulation.history import History
from tests.lease_simulation.mounts import Mount
from tests.lease_simulation.processes import Clock, simulated, socket_pair

CALL_S = 0.0005


@pytest.fixture
def counts(monkeypatch):
    counts, dispatch, commit = Counter(), SessionHandler._dispatch, Log.count

    def count_request(handler, incoming):
        request = incoming.request
        counts["requests"] += 1
        counts[type(getattr(request, "operation", request))] += 1
        counts["recalling reads"] += type(request) is ReadTree and request.recalls
        dispatch(handler, incoming)

    def count_commit(log, commands):
        counts["commits"] += 1
        counts["entries"] += len(commands)
        counts["recalls"] += sum(len(c.operation.ids) for c in commands if type(c.operation) is RecallLeases)
        commit(log, commands)

    monkeypatch.setattr(SessionHandler, "_dispatch", count_request)
    monkeypatch.setattr(Log, "count", count_commit)
    return counts


def simulate(nodes, scenario):
    """Run a scenario with the engines of two mounts, which use the last two nodes."""
    history, clock = History(), Clock()
    log = Log(history, random.Random(1), lambda: CALL_S, 0.0)

    def connect(node):
        ours, theirs = socket_pair(lambda: CALL_S)
        log.daemons[node].accept(theirs)
        return ours

    async def main():
        async with trio.open_nursery() as nursery:
            daemons = [Daemon(log, node + 1, Disk(), alone=nodes == 1) for node in range(nodes)]
            for daemon in daemons:
                nursery.start_soon(daemon.run, daemon.main)
            mounts = [Mount(history, str(i), MountOptions(), 1.0, partial(connect, max(1, nodes - i))) for i in (0, 1)]
            for mount in mounts:
                nursery.start_soon(mount.run, mount.main)
                await mount.is_up.wait()
            await scenario(*(mount.engine for mount in mounts))
            for process in (*daemons, *mounts):
                process.kill()

    with simulated(1, clock, log.clock.now_ns):
        trio.run(main, clock=clock)


async def mkdir(engine, parent, name):
    return (await engine.namespace.make(MakeNode(parent, name, 0, stat.S_IFDIR | 0o755, 0, 0))).number


async def listing(engine, number):
    entries, fh = {}, engine.directories.open(number)
    await engine.directories.feed(fh, 0, lambda name, inode, _: bool(entries.setdefault(name, inode)))
    engine.orphans.closed(engine.directories.close(fh))
    await trio.sleep(CALL_S)
    return {name: await engine.namespace.lookup(number, name) for name in entries if name not in {b".", b".."}}
