"""Scripted programs for the races that random histories rarely reach. Each gets two mounts and a directory."""

import stat
from functools import partial

from dwd.statemachine.schema.commands import MakeNode, SetAttributes, Unlink
from tests.system_simulation.machine.scheduler import sleep


def _create(mount, directory, name):
    return mount.call(mount.change, MakeNode(directory, name, 0, stat.S_IFREG | 0o644, 0, 0), directory)


def _lease(mount, number):
    """Change an inode until the mount has a write lease on it."""
    for mode in range(0o700, 0o777):
        if mount.call(mount.engine.coherence.leases.to_write, number):
            return
        mount.call(mount.change, SetAttributes(number, mode=mode), number)
        sleep(0.05)


def conflicting_creates(first, second, directory):
    """A mount is fenced with an unsent create, whose name the other mount then takes."""
    for name in (b"a", b"b"):
        _create(first, directory, name)
        sleep(0.03)
    first.call(first.listing, directory)
    _lease(first, directory)
    _create(first, directory, b"c")
    first.process.pause()
    _create(second, directory, b"c")
    first.process.resume()


def listing_of_a_leased_file(first, second, directory):
    """A mount lists a directory, on which there is no lease, while the other has unsent data for one of its files."""
    file = _create(second, directory, b"a").number
    for slot in range(3):
        second.call(second.listing, directory)
        _lease(first, file)
        first.call(partial(first.write, file, slot, 0.0, sync=False))
        second.call(second.listing, directory)
        sleep(0.5)


def removal_of_a_leased_file(first, second, directory):
    """A mount that has a write lease on a directory removes a file on which the other has a read lease."""
    file = _create(second, directory, b"a").number
    _lease(first, directory)
    for _ in range(3):
        first.call(first.listing, directory)
        second.call(second.stat, file)
        sleep(0.3)
    first.call(first.change, Unlink(directory, b"a"), directory, file)
    second.call(second.stat, file)


SCRIPTS = {
    script.__name__: script for script in (conflicting_creates, listing_of_a_leased_file, removal_of_a_leased_file)
}
