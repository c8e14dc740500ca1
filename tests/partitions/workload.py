"""A workload that runs while partitions split and move."""

from contextlib import contextmanager
from random import Random

from tests.cluster.ledgers import Ledger
from tests.cluster.mounted import Journal, Mounted
from tests.mount.volume import wait_until


@contextmanager
def load(directories, names):
    """Run a ledger in each of these new partitions. No operation may fail, and every mount must show the result."""
    mounts, journal = [Mounted(directory) for directory in directories], Journal(fails=frozenset())
    ledgers = [
        Ledger(name, journal, mounts[at % len(mounts) :] + mounts[: at % len(mounts)], Random(at))
        for at, name in enumerate(names)
    ]
    for ledger in ledgers:
        ledger.start()
    try:
        yield journal
        done = journal.counts.total()
        wait_until(lambda: journal.violations or journal.counts.total() > done + 50, "the load continues")
    finally:
        for ledger in ledgers:
            ledger.stop()
        assert all(ledger.has_ended(90) for ledger in ledgers)
    assert (journal.violations, journal.failed) == ([], {})
    for ledger in ledgers:
        for directory in directories:
            ledger.check(directory)
