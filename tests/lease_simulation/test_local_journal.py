"""The replay of local journals. One node gives a mount exclusive access, and three give it leases."""

import errno
import os
import random
import shutil
from functools import partial
from unittest.mock import patch

import pytest
import trio

from dwd.model.errors import BrickFault, NamespaceRefusal, NoSpace
from dwd.model.identity import Identity
from dwd.model.ids import ROOT
from dwd.model.lost_and_found import LOST_AND_FOUND
from dwd.model.scope import Scope
from dwd.model.units import MIB
from dwd.monitoring.local_journals import journal_symptoms
from dwd.statemachine.namespace import scopes
from dwd.statemachine.schema.commands import CloseSession, Rename, SetAttributes, Unlink
from dwd.statemachine.schema.outcomes import Refused
from dwd.storage.files.batches import BatchWriter
from dwd.storage.metadata.routing import SessionOperation
from dwd.wire import health
from dwd.wire.messages import ClaimJournal
from dwfs.client.handshake import Connector
from dwfs.engine.files import MAPPED
from dwfs.engine.handles import Handles
from dwfs.engine.local_journal import LocalJournal
from dwfs.engine.locks import FileLocks
from dwfs.engine.replay import Replay
from tests.harness.sizes import sampled, size
from tests.lease_simulation.journal_hosts import Host
from tests.lease_simulation.scenarios import mkdir
from tests.system_simulation.machine.scheduler import current_process, now, sleep, spawn
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.replicas import override, until

either_size = pytest.mark.parametrize("nodes", sampled([1, 3], 2))
both_sizes = pytest.mark.parametrize("nodes", [1, 3])
_REPLAY_TIMEOUT_S_MIN = "dwfs.engine.local_journal._REPLAY_TIMEOUT_S_MIN"
ALICE, BOB = Scope(Identity("alice", 0, 0)), Scope(Identity("bob", 0, 0))


def kept(tree):
    """Remove the lost-and-found directory from a tree, and return the data in it."""
    incidents = tree.pop(LOST_AND_FOUND).values()
    return sorted(data for files in incidents for name, data in files.items() if name != b"changes.txt")


def findings(mount):
    counters = mount.call(mount.components.reporter.measured).counters
    return [symptom.code for symptom in journal_symptoms([("/mnt", counters)])]


@pytest.mark.parametrize("is_worker_replaced", [False, True])
@both_sizes
@simulated
def test_closed_files_and_changes_outlive_the_process(nodes, is_worker_replaced):
    host = Host(nodes)
    mount = host.writer()
    number = mount.put(b"temporary", b"data")
    mount.call(mount.engine.namespace.set_attributes, SetAttributes(number, mtime=5))
    mount.call(mount.engine.namespace.rename, Rename(ROOT, b"temporary", ROOT, b"file"))
    mount = mount.restart() if is_worker_replaced else host.remount(mount)
    inode = mount.call(mount.engine.namespace.lookup, ROOT, b"file")
    assert (mount.tree(), inode.number, inode.mtime) == ({b"file": b"data"}, number, 5)
    assert (mount.journal.replayed, bool(mount.failed), len(host.image())) == (4, False, 1)


def change_at_random(rng, mount, model):
    name, other = rng.sample([b"a", b"b", b"c", b"d"], 2)
    data, choice = rng.randbytes(rng.randint(1, 40)), rng.randrange(4) if name in model else 0
    if choice == 0:
        mount.put(name, data)
        model[name] = data
    elif choice == 1:
        mount.put(name, data, os.O_APPEND)
        model[name] += data
    elif choice == 2:
        mount.call(mount.engine.namespace.rename, Rename(ROOT, name, ROOT, other))
        model[other] = model.pop(name)
    else:
        mount.call(mount.engine.namespace.unlink, ROOT, name)
        del model[name]


@pytest.mark.parametrize("seed", range(size(1, 30)))
@either_size
@simulated
def test_kills_at_any_moment_lose_and_repeat_nothing(nodes, seed):
    host = Host(nodes)
    override("dwfs.cache.journal_contents._RECORDS_MAX", 2)
    rng, model, mount = random.Random(seed), {}, host.writer()
    for _ in range(6):
        for _ in range(rng.randint(1, 25)):
            change_at_random(rng, mount, model)
            if rng.random() < 0.2:
                mount.call(mount.engine.journal.seal_all)
            sleep(rng.choice([0, 0, 0, 0.0006, 0.0012, 0.2]))
        if rng.random() < 0.5:
            mount = mount.restart()
        else:
            mount.kill()
            interrupted = host.start()
            sleep(rng.uniform(0.002, 0.025))
            mount = host.remount(interrupted)
        assert mount.tree() == model
        mount.warm_up()


@pytest.mark.parametrize("pause_s", sampled([0, 90], 2))
@either_size
@simulated
def test_an_older_state_of_the_file_does_not_bring_back_removed_files(nodes, pause_s):
    host = Host(nodes)
    mount = host.writer()
    mount.put(b"file", b"data")
    image = host.image()
    mount.call(mount.engine.flusher.drain)
    mount.kill()
    other = host.mount_elsewhere()
    other.call(other.engine.namespace.unlink, ROOT, b"file")
    sleep(pause_s)
    host.restore(image)
    assert host.mount().tree() == {}


@simulated
def test_changes_that_a_daemon_acknowledged_but_lost_with_its_power_are_replayed():
    host = Host(1)
    mount = host.writer()
    host.put_and_cut_power(mount)
    mount.kill()
    assert host.mount().tree() == {b"file": b"data"}


@both_sizes
@simulated
def test_conflicts_are_kept_and_the_rest_is_applied(nodes):
    host = Host(nodes)
    mount = host.writer()
    mount.put(b"old", b"old")
    sleep(0.6)
    for name in (b"old", b"new", b"own"):
        mount.put(name, name.upper(), 0)
    mount.kill()
    other = host.mount_elsewhere()
    for name in (b"old", b"new"):
        other.put(name, b"theirs")
    tree = host.mount().tree()
    assert kept(tree) == [b"NEW", b"OLD"]
    assert tree == {b"old": b"theirs", b"new": b"theirs", b"own": b"OWN"}


@either_size
@simulated
def test_a_replay_neither_conflicts_with_a_later_chown_of_the_directory_nor_backdates_it(nodes):
    host = Host(nodes)
    mount = host.writer()
    mount.put(b"file", b"data")
    mount.kill()
    other = host.mount_elsewhere()
    sleep(1)
    before = other.call(other.engine.namespace.set_attributes, SetAttributes(ROOT, uid=7))
    assert host.mount().tree() == {b"file": b"data"}
    assert host.node.state.inode(ROOT).mtime > before.ctime


@either_size
@simulated
def test_a_file_that_has_left_the_scope_conflicts_alone(nodes):
    host = Host(nodes)
    mount = host.writer(scope=ALICE)
    outside = mount.put(b"moved", b"old")
    sleep(0.6)
    for name in (b"moved", b"own"):
        mount.put(name, b"new", 0)
    mount.kill()

    def check_boundary(_state, scope, operation):
        if outside in scopes.named_inodes(operation, scope):
            raise NamespaceRefusal(errno.EACCES)

    with patch.object(scopes, "check_boundary", check_boundary):
        mount = host.mount(ALICE)
    tree = mount.tree()
    assert (kept(tree), tree) == ([b"new"], {b"moved": b"old", b"own": b"new"})


@pytest.mark.parametrize("pause_s", sampled([0, 30], 2))
@either_size
@simulated
def test_pages_that_a_mapping_writes_after_the_close_outlive_the_process(nodes, pause_s):
    host = Host(nodes)
    mount = host.writer()
    fh = mount.call(partial(mount.engine.files.open, mount.put(b"file", b"old"), os.O_RDWR, privileged=True))
    mount.call(mount.engine.files.flush, fh)
    sleep(pause_s)
    mount.call(mount.engine.files.write, fh, 0, b"new", MAPPED)
    assert host.remount(mount).tree() == {b"file": b"new"}


@either_size
@simulated
def test_calls_wait_for_the_daemon_once_the_journal_has_been_removed(nodes):
    host = Host(nodes)
    mount = host.writer()
    shutil.rmtree(host.directory)
    mount.put(b"first", b"data")
    sleep(5)
    mount.put(b"second", b"data")
    assert findings(mount) == [health.JOURNAL_UNAVAILABLE]
    assert host.remount(mount).tree() == {b"first": b"data", b"second": b"data"}


@either_size
@simulated
def test_a_successor_reports_the_files_that_it_cannot_apply(nodes):
    host = Host(nodes)
    mount = host.writer()
    number = mount.put(b"file", b"ours")
    mount.process.pause()
    host.mount_elsewhere().put(b"file", b"theirs")
    mount = mount.restart()
    sleep(5)
    assert (mount.failed, kept(mount.tree())) == ({number}, [b"ours"])
    assert not mount.journal.recorder.pending_bytes
    assert number in mount.engine.handles.torn
    assert ROOT in mount.engine.writeback.failures


@either_size
@simulated
def test_nothing_is_applied_for_a_session_that_the_volume_has_forgotten(nodes):
    host = Host(nodes)
    mount = host.writer()
    mount.put(b"file", b"data")
    mount.kill()
    host.node.call(host.node.services.mount_services.metadata.perform, CloseSession(mount.session))
    tree = host.mount().tree()
    assert (kept(tree), tree) == ([b"data"], {})


@pytest.mark.parametrize("state", ["queued", "sent", "unrecordable"])
@either_size
@simulated
def test_the_removal_of_a_rollback_journal_follows_the_data_of_the_open_database(nodes, state):
    host = Host(nodes)
    mount = host.writer()
    for name in (b"database", b"rollback"):
        mount.put(name, b"old")
    sleep(0.2)
    if state == "sent":
        mount.engine._sender._send_next = lambda _: None
    mount.put(b"database", b"new", 0, closes=False)
    if state == "sent":
        mount.call(mount.engine.journal.seal_all)
    mount.journal.recorder.has_failed = state == "unrecordable"
    mount.call(mount.engine.namespace.unlink, ROOT, b"rollback")
    assert host.remount(mount).tree() == {b"database": b"new"}


@either_size
@simulated
def test_a_removal_records_open_files_of_any_size(nodes):
    host = Host(nodes)
    mount = host.writer()
    mount.put(b"rollback", b"old")
    number = mount.put(b"database", bytes(3 * MIB), closes=False)
    mount.call(mount.engine.namespace.unlink, ROOT, b"rollback")
    assert mount.engine.is_saved(number)


@either_size
@simulated
def test_a_replay_that_the_daemon_postpones_is_not_a_conflict(nodes):
    host = Host(nodes)
    mount = host.writer()
    mount.put(b"file", b"data")
    with patch.object(Replay, "_take", side_effect=NamespaceRefusal(errno.EBUSY)):  # as during a quota scan
        assert not host.remount(mount).is_mounted
    assert host.mount().tree() == {b"file": b"data"}


@either_size
@simulated
def test_a_rename_of_an_open_file_follows_its_data(nodes):
    host = Host(nodes)
    mount = host.writer()
    number = mount.put(b"temporary", b"data", closes=False)
    assert not mount.engine.is_saved(number)
    mount.call(mount.engine.namespace.rename, Rename(ROOT, b"temporary", ROOT, b"file"))
    assert mount.engine.is_saved(number)
    assert host.remount(mount).tree() == {b"file": b"data"}


@pytest.mark.parametrize("is_locked_out", [False, True])
@either_size
@simulated
def test_an_unmount_in_an_outage_keeps_everything(nodes, is_locked_out):
    host = Host(nodes)
    mount = host.writer(timeout=2)
    mount.put(b"file", b"data", closes=is_locked_out)
    with patch.object(Connector, "_try_connect", return_value=None):
        mount.cut()
        if is_locked_out:
            mount.call(mount.client._refuse_all, NamespaceRefusal(errno.EACCES))
        began = now()
        assert mount.unmount() == 1
        assert now() - began < 3 * mount.options.timeout
    assert len(host.image()) == 1
    assert host.remount(mount).tree() == {b"file": b"data"}


@pytest.mark.parametrize("call", sampled(["pwritev", "posix_fallocate"], 2))
@either_size
@simulated
def test_calls_wait_for_the_daemon_while_the_local_disk_is_full(nodes, call):
    host = Host(nodes)
    mount = host.writer()

    def fail_in_mount(*arguments, original=getattr(os, call)):  # noqa: B008
        if current_process() is mount.process:
            raise OSError(errno.ENOSPC, "full")
        return original(*arguments)

    with patch.object(os, call, fail_in_mount):
        mount.call(mkdir, mount.engine, ROOT, b"directory")
        assert not mount.engine.journal.streams
        mount.put(b"first", b"data")
        assert not mount.engine.dirty.unstored_bytes
        sleep(3)
        assert findings(mount) == [health.JOURNAL_UNAVAILABLE]
    mount.warm_up()
    mount.put(b"second", b"data")
    assert (findings(mount), mount.engine.dirty.unstored_bytes) == ([], 4)
    assert (host.remount(mount).tree()).keys() == {b"directory", b"first", b"second"}


@pytest.mark.parametrize("journal", [True, False])
@either_size
@simulated
def test_without_a_usable_directory_only_nojournal_defers_a_close(nodes, journal):
    host = Host(nodes)
    host.directory.touch()
    mount = host.writer(journal=journal)
    mount.put(b"file", b"data")
    assert bool(mount.journal.problems) == (not mount.engine.dirty.unstored_bytes) == journal


@simulated
def test_a_close_that_waits_for_a_remote_daemon_also_waits_for_its_disk():
    host = Host(1)
    mount = host.writer()
    mount.put(b"file", b"old")
    mount.journal.recorder.syncs_closes, host.node.data_disk.is_hung, closed = True, True, []
    spawn(lambda: closed.append(mount.put(b"file", b"new")))
    sleep(3)
    assert not closed
    host.node.data_disk.recover()
    until(lambda: closed)


@either_size
@simulated
def test_only_a_mount_with_the_same_access_replays(nodes):
    host = Host(nodes)
    host.mount_elsewhere().mkdir("sub")
    mount = host.writer(scope=ALICE)
    mount.put(b"file", b"data")
    mount.kill()
    others = ({"scope": BOB}, {"scope": None}, {"scope": ALICE, "read_only": True}, {"scope": ALICE, "subdir": b"sub"})
    strangers = [host.mount(**other) for other in others]
    assert [(other.journal.replayed, findings(other)) for other in strangers] == [(0, [health.JOURNAL_PENDING])] * 4
    assert strangers[0].call(strangers[0].client.call, ClaimJournal(mount.session, 0)).mark is None
    owner = host.mount(ALICE)
    assert (owner.journal.replayed, owner.tree()) == (2, {b"sub": {}, b"file": b"data"})
    assert not any(map(findings, strangers))


@either_size
@simulated
def test_the_journal_of_a_live_mount_is_left_alone(nodes):
    host = Host(nodes)
    mount = host.writer()
    mount.put(b"file", b"data")
    other = host.mount()
    assert (other.journal.replayed, len(host.image()), mount.client.connections) == (0, 2, 1)


@either_size
@simulated
def test_closed_files_outlive_a_mount_before_the_upgrade_is_finalized(nodes):
    host = Host(nodes)
    with patch("dwfs.engine.local_journal.LOCAL_JOURNALS", 1000):
        mount = host.writer()
        assert "dwd upgrade finalize" in mount.journal.problems[0]
        mount.put(b"file", b"data")
        assert host.remount(mount).tree() == {b"file": b"data"}


@either_size
@simulated
def test_recording_begins_when_the_upgrade_is_finalized(nodes):
    host = Host(nodes)
    with patch("dwfs.engine.local_journal.LOCAL_JOURNALS", 1000):
        mount = host.writer()
        assert not mount.journal.recorder.position
    mount.warm_up()
    mount.put(b"file", b"data")
    assert host.remount(mount).tree() == {b"file": b"data"}


@simulated
def test_a_closed_file_is_sent_again_to_a_remote_daemon_that_has_lost_power():
    host = Host(1)
    mount = host.writer()
    mount.journal.recorder.syncs_closes = True
    host.put_and_cut_power(mount)
    assert mount.tree() == {b"file": b"data"}


@either_size
@simulated
def test_a_late_request_of_the_predecessor_is_refused(nodes):
    host = Host(nodes)
    mount, outcomes = host.writer(), []
    mount.put(b"file", b"data")
    mount.call(mount.journal.recorder.checkpoint)
    late = SessionOperation(Unlink(ROOT, b"file"), mount.session, mount.client.reserve(0), 0, stamp=1)
    mount = mount.restart()
    metadata = host.node.services.mount_services.metadata
    host.node.call(metadata.request, late, outcomes.append)
    host.node.call(metadata.pump)
    sleep(1)
    assert (outcomes, mount.tree()) == ([Refused(errno.ESTALE)], {b"file": b"data"})


@pytest.mark.parametrize("asker", ["mount", "snapshot"])
@either_size
@simulated
def test_others_wait_for_the_replay_of_a_successor(nodes, asker):
    host = Host(nodes)
    mount = host.writer()
    mount.put(b"file", b"data")

    async def replay_late(journal, nursery, replay=LocalJournal.replay):
        await trio.sleep(2 * journal._is_successor)
        return await replay(journal, nursery)

    LocalJournal.replay = replay_late
    spawn(mount.restart)
    sleep(0.1)
    if asker == "mount":
        assert host.mount_elsewhere().tree() == {b"file": b"data"}
    else:
        node = host.cluster.nodes[min(2, nodes) - 1]
        assert not node.call(node.services.mounts.flush)
        assert node.state.find_entry(ROOT, b"file").number


@either_size
@simulated
def test_a_successor_leaves_out_the_open_files_of_a_mount_that_has_lost_its_locks(nodes):
    host = Host(nodes)
    mount = host.writer()
    number = mount.put(b"file", b"data")
    with patch.object(FileLocks, "are_lost", return_value=True), patch.object(Handles, "is_open_for_writing"):
        assert mount.restart().failed == {number}


@pytest.mark.parametrize("failure", [BrickFault, NoSpace])
@either_size
@simulated
def test_a_successor_waits_out_an_outage_but_not_a_full_volume(nodes, failure):
    override(_REPLAY_TIMEOUT_S_MIN, 2)
    mount = Host(nodes).writer(timeout=2)
    mount.put(b"file", b"data")
    with patch.object(BatchWriter, "submit", side_effect=failure("no")):
        spawn(mount.restart)
        sleep(5)
        assert mount.is_mounted == (failure is NoSpace)
    until(lambda: mount.is_mounted)
    tree = mount.tree()
    assert (kept(tree) if failure is NoSpace else list(tree.values())) == [b"data"]


@pytest.mark.parametrize("cause", ["kill", "outage", "full volume"])
@either_size
@simulated
def test_a_replay_that_did_not_finish_is_completed_by_the_next_mount(nodes, cause):
    host = Host(nodes)
    mount = host.writer()
    mount.put(b"file", b"data")
    mount.kill()
    override(_REPLAY_TIMEOUT_S_MIN, 2)
    with patch.object(BatchWriter, "submit", side_effect=(NoSpace if cause == "full volume" else BrickFault)("no")):
        first = host.start(timeout=2)
        sleep(4 if cause == "outage" else 1)
    assert first.process.is_running != (cause == "outage")
    if cause == "full volume":
        assert findings(first) == [health.JOURNAL_PENDING]
    else:
        first.kill()
    assert host.mount().tree() == {b"file": b"data"}
    assert first.client.connections == 1
