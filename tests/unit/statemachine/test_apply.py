"""apply() is total and deterministic, and a refusal changes nothing but the session's stored outcome."""

import errno
import random

import msgspec
import pytest

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber, RequestNumber
from dwd.model.invariants import InvariantViolated
from dwd.statemachine.namespace import tree
from dwd.statemachine.schema.commands import (
    Command,
    MakeNode,
    MakeVolume,
    OpenEpoch,
    OpenSession,
    Unlink,
    decode_command,
    encode_command,
)
from dwd.statemachine.schema.outcomes import Done, Refused, pack_outcome, unpack_outcome
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore
from tests.harness.sizes import sampled
from tests.unit.statemachine.random_logs import SESSION, history, random_operation, replay
from tests.unit.statemachine.volume import FILE, Volume


@pytest.mark.parametrize("seed", sampled(range(4), 3))
def test_apply_is_deterministic(seed: int) -> None:
    """Replaying the encoded log gives the same outcomes and a byte-identical, consistent store."""
    volume, outcomes = history(seed)
    volume.check()
    again = MemoryStore()
    assert replay(volume.log, again, 0)[1:] == outcomes
    assert dict(again.range(b"", b"\xff")) == volume.rows()
    assert {type(o) for o in outcomes} == {Done, Refused}


@pytest.mark.parametrize("seed", sampled(range(2), 3))
def test_replay_can_resume_from_any_prefix(seed: int) -> None:
    """A state reloaded from its store continues exactly like one that was never closed."""
    volume, _ = history(seed)
    for cut in (1, 2, 50, 399):
        store = MemoryStore()
        replay(volume.log[:cut], store, 0)
        replay(volume.log, store, cut)
        assert dict(store.range(b"", b"\xff")) == volume.rows()


def test_every_record_starts_with_the_index_of_its_last_change() -> None:
    volume, _ = history(9)
    seen = set(volume.rows().items())
    volume.outcome(MakeNode(ROOT, b"new", volume.next_number, FILE, 0, 0))
    for _, value in set(volume.rows().items()) - seen:
        assert msgspec.msgpack.decode(value)[0] == len(volume.log)


def test_refusal_leaves_only_its_outcome(volume: Volume) -> None:
    """With a session, a refused command adds one row to table Q and moves its watermark, nothing else."""
    volume.do(OpenSession(SESSION, "/mnt"))
    volume.outcome(Unlink(ROOT, b"none"), SESSION, 1)
    before = volume.rows()
    assert volume.outcome(Unlink(ROOT, b"none"), SESSION, 2, 0) == Refused(errno.ENOENT)
    assert {key[:1] for key, _ in set(volume.rows().items()) ^ set(before.items())} == {b"Q"}


def test_refusal_after_a_change_is_a_bug(volume: Volume, monkeypatch: pytest.MonkeyPatch) -> None:
    """An operation that refuses after a write stops the process (invariant N6)."""
    file = volume.make(b"f")

    def half_done(state: State, operation: Unlink) -> Done:
        state.change(file)
        raise NamespaceRefusal(errno.EIO)

    monkeypatch.setattr(tree, "unlink", half_done)
    with pytest.raises(InvariantViolated, match="N6"):
        volume.outcome(Unlink(ROOT, b"f"))


def test_each_daemon_start_gets_a_new_epoch(volume: Volume) -> None:
    assert [volume.do(OpenEpoch()).value for _ in range(3)] == [1, 2, 3]


def test_a_volume_is_created_only_once(volume: Volume) -> None:
    """The first command creates the root; a second is refused."""
    root = volume.inode(ROOT)
    assert (root.mode, root.links, root.parent, root.uid) == (0o040755, 2, ROOT, 0)
    assert volume.refused(MakeVolume(1, 2, 3, 0o700)) == errno.EEXIST
    assert not State(MemoryStore()).exists


def test_outcomes_round_trip(volume: Volume) -> None:
    """The outcome stored for a retry equals the original outcome."""
    for outcome in (Done((volume.make(b"f"),), (InodeNumber(9),), 5), Done(), Refused(errno.EXDEV)):
        assert unpack_outcome(pack_outcome(outcome)) == outcome


def test_commands_round_trip(volume: Volume) -> None:
    """Every operation is read back from the log as it was written."""
    rng = random.Random(1)
    volume.make(b"a")
    volume.write(InodeNumber(2), 0, b"abc")
    for _ in range(200):
        operation = random_operation(volume, rng)
        command = Command(1 << 60, operation, SESSION, RequestNumber(5), RequestNumber(4))
        assert decode_command(encode_command(command)) == command
