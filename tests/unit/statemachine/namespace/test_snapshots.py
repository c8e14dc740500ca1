"""Snapshots keep their contents through random histories, and no data is lost or leaked."""

import errno

import pytest

from dwd.model.errors import NamespaceRefusal
from dwd.model.limits import SNAPSHOTS_MAX
from dwd.statemachine.namespace import queries
from dwd.statemachine.namespace.queries import Move
from dwd.statemachine.namespace.tree_diff import differences
from dwd.statemachine.schema import commands as c
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.outcomes import Refused
from dwd.statemachine.schema.protection_commands import CreateSnapshot, DeleteSnapshot
from dwd.statemachine.schema.region_commands import CreateRegionGroup
from dwd.statemachine.schema.store_snapshot import snapshot_state
from dwd.storage.maintenance.core.metadata_check import survey
from tests.harness.sizes import sampled
from tests.unit.statemachine.namespace.snapshot_history import History


@pytest.mark.parametrize("seed", sampled(range(40), 6))
def test_a_snapshot_never_changes(seed):
    history, expected, stale = History(seed), {}, []
    rng, state = history.rng, history.state
    for step in range(300):
        history.change()
        roll, segments = rng.random(), list(state.segments(b"S"))
        if roll < 0.06:
            expected[history.do(CreateSnapshot(str(step))).value] = history.tree(state)
        elif roll < 0.09 and expected:
            number = rng.choice(list(expected))
            del expected[number]
            history.do(DeleteSnapshot(number))
        elif roll < 0.12:
            history.reclaim()
        elif roll < 0.2 and segments:
            before, segment = history.tree(state), rng.choice(segments)
            moves = list(queries.live_extents(state, segment))
            stale.append(history.relocation(moves))
            history.do(history.relocation(moves))
            assert (state.find_segment(segment.id), history.tree(state)) == (None, before)
        elif roll < 0.24:
            rows = (
                (inode_number, *row)
                for inode_number in range(state.volume.next_number)
                for row in state.extents(inode_number, 0, 99)
            )
            stale += [history.relocation(moves)] if (moves := [Move(*row) for row in rows if row[2].inline]) else []
        elif roll < 0.34 and stale:
            before = history.tree(state)
            history.do(stale.pop(rng.randrange(len(stale))))
            assert history.tree(state) == before
        if step % 30 == 29:
            assert {number: history.tree(snapshot_state(state, number)) for number in expected} == expected
            assert survey(state, lambda _: None).defects == []
    for number in expected:
        history.do(DeleteSnapshot(number))
    history.reclaim()
    assert not state.has_saved_rows
    assert list(state.store.range(*keys.table(b"o"))) == []
    assert survey(state, lambda _: None).defects == []


def test_creating_a_snapshot_writes_two_rows_and_keeps_no_orphan():
    history = History()
    history.do(c.MakeNode(1, b"f", 2, 0o100644, 0, 0))
    history.do(c.StoreData(history.segment(b"data"), (c.FileData(2, ((0, 4, 0),)),)))
    history.do(c.Unlink(1, b"f"))
    writes = history.state.writes
    history.do(CreateSnapshot("s"))
    assert history.state.writes == writes + 2
    history.do(c.Reap((2,)))
    assert list(history.state.segments(b"S")) == []


def test_snapshots_refuse_duplicates_overflow_regions_and_stale_views():
    history = History()
    first = history.do(CreateSnapshot("0")).value
    view = snapshot_state(history.state, first)
    assert history.do(CreateSnapshot("0")) == Refused(errno.EEXIST)
    assert history.do(CreateRegionGroup(bytes(16), "east")) == Refused(errno.EOPNOTSUPP)
    outcomes = [history.do(CreateSnapshot(str(number + 1))) for number in range(SNAPSHOTS_MAX)]
    assert outcomes.index(Refused(errno.EDQUOT)) == SNAPSHOTS_MAX - 1
    history.do(DeleteSnapshot(first))
    with pytest.raises(NamespaceRefusal, match="deleted"):
        view.inode(1)
    regional = History()
    regional.do(CreateRegionGroup(bytes(16), "east"))
    assert regional.do(CreateSnapshot("s")) == Refused(errno.EOPNOTSUPP)


def test_diff_sees_new_data_with_an_old_time_but_not_relocation_or_atime():
    history = History()
    for number, name in enumerate((b"moved", b"rewritten"), 2):
        history.do(c.MakeNode(1, name, number, 0o100644, 0, 0))
        history.do(c.StoreData(history.segment(b"data"), (c.FileData(number, ((0, 4, 0),), mtime=5),)))
    state = history.state
    old = snapshot_state(state, history.do(CreateSnapshot("s")).value)
    history.do(history.relocation(list(queries.live_extents(state, state.find_segment(1)))))
    history.do(c.StoreData(None, (c.FileData(2, atime=99), c.FileData(3, inline=((0, b"DATA"),), mtime=5))))
    assert [(change, path) for change, path, _ in differences(old, state, b"/") if change] == [
        ("modified", b"/rewritten")
    ]
