"""Two mounts for scripted scenarios, and counts of their requests and commits."""

import stat
from collections import Counter

import trio

from dwd.servers.mount.session import SessionHandler
from dwd.statemachine.schema.commands import MakeNode, Reap, RecallLeases, RecordScrub
from dwd.storage.consensus.consensus import Consensus
from dwd.wire.messages import ReadTree
from tests.lease_simulation.mounts import EngineMount
from tests.unit.fixtures.replicas import Cluster

CALL_S = 0.0005
_BACKGROUND = {Reap, RecordScrub}


def count(counts: Counter) -> Counter:
    """From now on, count the requests of mounts, and the commits apart from those of background work."""
    dispatch, log = SessionHandler._dispatch, Consensus._log

    def count_request(handler, incoming):
        request = incoming.request
        counts["requests"] += 1
        counts[type(getattr(request, "operation", request)).__name__] += 1
        counts["recalling reads"] += type(request) is ReadTree and request.recalls
        dispatch(handler, incoming)

    def count_commit(consensus, batch, awaited_by):
        operations = [command.operation for _, command, *_ in batch if type(command.operation) not in _BACKGROUND]
        counts["commits"] += bool(operations)
        counts["entries"] += len(operations)
        counts["recalls"] += sum(len(recall.ids) for recall in operations if type(recall) is RecallLeases)
        log(consensus, batch, awaited_by)

    SessionHandler._dispatch, Consensus._log = count_request, count_commit
    return counts


def two_mounts(nodes: int) -> tuple[EngineMount, EngineMount, Counter]:
    """Return mounts on the last two nodes, and the counts."""
    counts, cluster = count(Counter()), Cluster(nodes)
    first, second = (EngineMount(cluster, cluster.nodes[-min(at, nodes)], journal=False).mount() for at in (1, 2))
    return first, second, counts


async def mkdir(engine, parent, name):
    return (await engine.namespace.make(MakeNode(parent, name, 0, stat.S_IFDIR | 0o755, 0, 0))).number


async def listing(engine, number):
    entries, fh = {}, engine.directories.open(number)
    await engine.directories.feed(fh, 0, lambda name, inode, _: bool(entries.setdefault(name, inode)))
    engine.orphans.closed(engine.directories.close(fh))
    await trio.sleep(CALL_S)
    return {name: await engine.namespace.lookup(number, name) for name in entries if name not in {b".", b".."}}
