"""Which small segments are merged."""

from dwd.model.cluster_version import NEWEST
from dwd.model.units import MIB
from dwd.statemachine.schema.commands import RaiseVersion, SetAttributes
from dwd.statemachine.schema.file_commands import CloneRange
from dwd.statemachine.schema.protection_commands import CreateSnapshot
from dwd.statemachine.schema.store_snapshot import snapshot_state
from dwd.storage.maintenance.core.merge_plan import batches, planning_merge
from tests.unit.statemachine.geo.sites import ship, synced_sites
from tests.unit.statemachine.volume import MIRROR, NONE, Volume
from tests.unit.storage.maintenance.core.compaction import _run_to_completion, perform


def _files(volume, count, protection=NONE, data=b"data"):
    numbers = [volume.make(b"%d" % volume.next_number).number for _ in range(count)]
    for number in numbers:
        volume.store_whole(number, volume.segment(data, protection))
    return numbers


def _merged(volume):
    """Merge the noted segments, and return the length and mode of every segment."""
    state = volume.state
    for batch in batches(state, map(state.find_segment, sorted(state.space_hints.small))):
        perform(volume, _run_to_completion(planning_merge(state, batch)))
    volume.check()
    return [(segment.length, segment.protection) for segment in state.segments(b"S")]


def test_segments_keep_their_protection_and_too_few_are_left_alone():
    volume = Volume()
    _files(volume, 11, data=bytes(MIB))
    _files(volume, 4, MIRROR)
    assert _merged(volume) == [*[(MIB, NONE)] * 3, (8 * MIB, NONE), (16, MIRROR)]


def test_the_data_of_a_snapshot_moves_and_that_of_a_clone_stays_shared():
    volume = Volume()
    volume.do(RaiseVersion(NEWEST))
    cloned, truncated, *_ = _files(volume, 6)
    volume.do(CloneRange(volume.make(b"clone").number, 0, 4, cloned, 0, default=NONE))
    snapshot = volume.do(CreateSnapshot("old")).value
    volume.do(SetAttributes(truncated, size=0))
    assert _merged(volume) == [(4, NONE), (20, NONE)]
    volume.state = snapshot_state(volume.state, snapshot)
    assert volume.read(truncated) == b"data"


def test_segments_are_merged_only_after_every_region_has_fetched_them():
    primary, *others = synced_sites()
    _files(primary, 4)
    for other in others:
        assert len(_merged(primary)) == 4
        ship(primary, other)
    assert _merged(primary) == [(16, NONE)]
