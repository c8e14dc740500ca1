"""Each rule of the checker notices a planted bug."""

import os
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dwd.storage.bricks.io.directory import BrickDirectory
from dwfs.fuse.operations import Operations
from tests.system_simulation import checks, mounts
from tests.system_simulation.deployment import start_region
from tests.system_simulation.inspection import record_daemons, services_of
from tests.system_simulation.machine.fuse import Session
from tests.system_simulation.machine.scheduler import current_process, now, sleep
from tests.system_simulation.model import FileModel
from tests.system_simulation.nodes import Region
from tests.system_simulation.plan import Step, choose
from tests.system_simulation.scripted import breaks
from tests.system_simulation.simulation import simulate


def _simulate(*steps, seconds=10.0):
    """Run two busy mounts on one node."""
    features = {"is_encrypted": False, "has_groups": False, "has_trash": False, "has_short_timers": True}
    features |= {"has_users": True, "has_scopes": False}
    deployment = {"topology": "single", "region_sizes": (1,), "protection": "4+2", "mounts": ((), ())}
    simulate(replace(choose(0), **features, **deployment, operations_per_s=15.0, seconds=seconds, steps=steps))


def _wrap(owner, name, wrapper):
    original = getattr(owner, name)
    setattr(owner, name, lambda *arguments, **options: wrapper(original, *arguments, **options))


@breaks("acknowledged data is readable")
def test_a_dropped_truncation():
    mounts.File.truncate = lambda *_: None
    _simulate()


@breaks("nothing is applied twice or undone")
def test_a_repeated_append():
    def write_twice(write, file, *arguments):
        for _ in range(2 if file._flags & os.O_APPEND else 1):
            write(file, *arguments)

    _wrap(mounts.File, "write", write_twice)
    _simulate(seconds=1.0)


@breaks("snapshots do not change")
def test_a_snapshot_that_shows_the_current_files():
    _wrap(mounts.Mount, "read_file", lambda read, mount, path: read(mount, path.removeprefix("/.snapshots/step0")))
    _simulate(Step(0, "snapshot", 3.0, 0.0, 0))


@breaks("locks exclude")
def test_a_lock_that_is_always_granted():
    mounts.File.lock = lambda *_, **__: None
    _simulate()


@breaks("every call ends")
def test_a_call_that_hangs():
    _wrap(
        Session,
        "request",
        lambda request, *arguments, **options: sleep(1e6) if now() > 3 else request(*arguments, **options),
    )
    _simulate()


@breaks("tolerated faults fail no call")
def test_an_error_without_a_fault():
    def fail(*_):
        raise OSError(5, "Input/output error")

    mounts.Mount.unlink = fail
    _simulate()


@breaks("health agrees with the disks")
def test_a_shard_that_vanishes_unnoticed():
    def remove_and_check(check, deployment):
        for shard in deployment.nodes[0].bricks[0].glob("shards/*/*"):
            shard.unlink()
        check(deployment)

    _wrap(checks, "check_shards", remove_and_check)
    _simulate(seconds=2.0)


@pytest.mark.long
@breaks("space returns")
def test_shards_that_are_never_removed():
    BrickDirectory.remove_shard = lambda *_: None
    BrickDirectory.quarantine = lambda *_: True
    _simulate(seconds=2.0)


@breaks("results are right")
def test_files_that_belong_to_another_user():
    mounts.context = lambda: SimpleNamespace(pid=current_process().pid, uid=0, gid=0, umask=0)
    _simulate(seconds=1.0)


@breaks("replicas agree")
def test_a_row_that_only_one_replica_has():
    record_daemons()
    region = start_region(Region("east"), 3)
    services_of(region.nodes[1].daemon).consensus._store.put(b"\xfe", b"stray")
    checks.check_replicas(region)


@pytest.mark.parametrize("data", [b"", bytes(8192), b"n" * 4096], ids=["empty", "zeros", "short"])
def test_a_failed_overwrite_does_not_excuse_the_loss_of_synced_data(data):
    file = FileModel("/file", 0)
    file.begin(b"o" * 8192)
    file.settle()
    file.begin(b"n" * 8192)
    assert not file.watch().objection(b"n" * 4096 + b"o" * 4096)
    assert file.watch().objection(data)


@breaks("no crash")
def test_a_daemon_that_fails_without_a_cause():
    mounts.Mount.unlink = lambda mount, _: mount.node.daemon.exit(1)
    _simulate()


@breaks("no crash")
def test_an_exception_in_a_mount():
    Operations.fsync = None
    _simulate()
