"""Table labels for result rows whose JSON key is not self-explanatory. The keys are a stable interface."""

import re
from typing import Final

# Each pattern matches the start of a JSON key; the rest of the key, such as ", p99", is kept.
_LABELS: Final = {
    # cluster
    "bare commit of three": "minimal commit, 3 nodes",
    "bare commit": "minimal commit",
    "commit of three": "commit, 3 nodes",
    r"creates, group of (\d+)": r"creates, \1-node cluster",
    r"CPU of its daemons for one, group of (\d+)": r"daemon CPU per create, \1-node cluster",
    "put of etcd's three": "etcd put, 3 members",
    "puts, etcd's three": "etcd puts, 3 members",
    "CPU of three idle daemons together": "idle CPU, total of 3 daemons",
    "of the busiest of them": "idle CPU, busiest daemon",
    "creates while one of three is away": "creates, one follower offline",
    "(log|snapshots) of the leader then": r"leader \1, one follower offline",
    "(log|snapshots) of the follower": r"follower \1 after catch-up",
    "from its start until it has caught up": "follower catch-up time",
    "commit, quiet": "commit, baseline",
    "commit, one away": "commit, one follower offline",
    "commit, it catches up": "commit, during catch-up",
    "commit, afterwards": "commit, after catch-up",
    "p99 while it catches up / quiet": "p99 during catch-up / baseline",
    "snapshots that it went on from": "snapshots installed by the follower",
    r"memory of the leader, (\w+) half, most": r"peak leader memory, \1 half",
    # leases
    "create_s of all at once": "create_s, all mounts",
    "cores busy meanwhile": "busy cores, all mounts",
    "recalls meanwhile": "recalls, all mounts",
    "ms a round on one": "ms per round, shared",
    "recalls on one": "recalls, shared",
    "files a second of": "files/s,",
    # regions
    "bytes that cross / what the limit lets through": "throughput / configured limit",
    "a backlog / the bandwidth of the link": "backlog throughput / link bandwidth",
    "a backlog of durable writes / the bandwidth": "durable write backlog / link bandwidth",
    "a backlog of empty files": "empty file backlog",
    "a backlog": "backlog throughput",
    r"written in (\d+) s of absence": r"written during an outage of \1 s",
    "what crossed the link": "transferred",
    "caught up with in": "catch-up time",
    "what was written / the bandwidth of the link": "catch-up throughput / link bandwidth",
    "minutes of it that differ between the regions": "directories that differ between the regions",
    "changes a second": "change rate",
    "how old a change is when it is seen|the same": "replication lag",
    r"(\w+): a durable write": r"\1: durable write",
    r"(\w+): while the other (.+) / that": r"\1: peer \2 / baseline, median",
    r"(\w+): while it (.+), of their p99": r"\1: peer \2 / baseline, p99",
    "quorum: the round trip that the link is set to": "quorum: configured round trip",
    "quorum: the round trip of a byte over it": "quorum: measured round trip",
    r"quorum: mkdir, (\d+) at once": r"quorum: mkdir, \1 writers",
    # repair
    r"(\w+): beside/alone": r"\1: rebuilding/baseline",
    "left to rebuild then": "fraction left to rebuild",
}


def label(key: str) -> str:
    """Return the table label of a JSON key."""
    for pattern, replacement in _LABELS.items():
        if match := re.match(pattern, key):
            return match.expand(replacement) + key[match.end() :]
    return key
