"""A full resync continues within a file, and needs bounded memory. Segments are ten bytes long here."""

import errno
import random

import pytest

from dwd.geo.core import placeholders, resync_source, resync_target
from dwd.geo.core.resync_target import Fetch
from dwd.geo.core.view_lifetime import VIEW_S, ViewLifetime
from dwd.model.cluster_version import RESUMED_FILES
from dwd.model.ids import ROOT
from dwd.statemachine.geo import primary_change
from dwd.statemachine.schema import commands as c
from dwd.statemachine.schema import records
from tests.unit.statemachine.geo.sites import add_region, create_first_region, listing_sync, sync
from tests.unit.statemachine.schema.version_2_examples import pinned
from tests.unit.statemachine.volume import DIRECTORY

SIZE = 300


@pytest.fixture(autouse=True)
def _small_segments(monkeypatch):
    monkeypatch.setattr(resync_target, "SEGMENT_BYTES_MAX", 10)
    monkeypatch.setattr(placeholders, "SEGMENT_BYTES_MAX", 10)
    monkeypatch.setattr(resync_source, "_PIECE_BYTES", 70)


def _regions(version=RESUMED_FILES, files=1):
    primary, rng = create_first_region(), random.Random(0)
    secondary = add_region("two", [primary])
    for site in (primary, secondary):
        site.do(c.RaiseVersion(version))
    numbers = [primary.make(b"%d" % index).number for index in range(files)]
    for number in numbers:
        for offset in range(0, SIZE, 10):
            primary.write(number, offset, rng.randbytes(10))
    return primary, secondary, numbers


def _fetched(primary, secondary, steps=1 << 30):
    sync(primary, secondary, steps, executed := [])
    secondary.restart()
    return sum(length for step in executed if isinstance(step, Fetch) for _, _, length in step.pieces)


def test_only_the_rest_of_a_file_and_its_changes_are_fetched():
    primary, secondary, (number,) = _regions()
    first = _fetched(primary, secondary, 44)
    assert SIZE // 2 < first < SIZE
    primary.write(number, 3, b"new")
    assert first + _fetched(primary, secondary) == SIZE + len(b"new")
    assert secondary.view() == primary.view()


def test_progress_is_forgotten_when_the_local_copy_cannot_be_trusted():
    primary, secondary, _ = _regions()
    _fetched(primary, secondary, 44)
    primary_change.tear(secondary.state, primary.region, ())
    assert _fetched(primary, secondary) == SIZE


def test_earlier_versions_copy_the_file_again():
    primary, secondary, _ = _regions(RESUMED_FILES - 1)
    _fetched(primary, secondary, 44)
    assert secondary.refused(c.TransferPart(primary.region, 999, ROOT, offset=1)) == errno.EOPNOTSUPP
    assert _fetched(primary, secondary) == SIZE


@pytest.mark.parametrize("seed", range(10))
def test_files_that_change_between_interruptions_arrive_exactly(seed):
    (primary, secondary, numbers), rng = _regions(files=2), random.Random(seed)
    for _ in range(12):
        if sync(primary, secondary, rng.randrange(70)):
            assert secondary.view() == primary.view()
        for number in rng.choices(numbers, k=4):
            if rng.random() < 0.15:
                primary.do(c.SetAttributes(number, size=rng.randrange(SIZE)))
            else:
                primary.write(number, rng.randrange(SIZE), rng.randbytes(rng.randint(1, 60)))
    assert sync(primary, secondary)
    assert secondary.view() == primary.view()
    secondary.check()


def test_removals_beyond_those_remembered_are_found_by_listing_again(monkeypatch):
    for name in ("_REMOVED_MAX", "_ROWS_MAX", "_BATCH_ROWS"):
        monkeypatch.setattr(resync_target, name, 3)
    primary, secondary, _ = _regions()
    directory, names = primary.make(b"directory", DIRECTORY).number, [b"%d" % index for index in range(20)]
    for name in names:
        primary.make(name, parent=directory)
    primary.make(b"kept")
    sync(primary, secondary)
    for operation in (*(c.Unlink(directory, name) for name in names), c.RemoveDirectory(ROOT, b"directory")):
        primary.do(operation)
    assert listing_sync(primary, secondary)
    assert secondary.view() == primary.view()
    secondary.check()


def test_a_view_lasts_longer_than_it_took_to_reach_new_data():
    lifetime = ViewLifetime(0, (5, 10))
    moments = [((5, 10), 9), ((5, 20), 10), ((6, 0), 49), ((7, 0), 50)]
    assert [lifetime.is_over(position, time * VIEW_S) for position, time in moments] == [False, False, False, True]


def test_the_encodings_have_not_changed():
    region = records.RegionRecord(9, 1, "a", (), b"", b"", 1, False, 0, copied_parts=((4, 5, 6),))
    assert pinned("resumed_files_v8.txt") == {
        "TransferPart": c.encode_command(c.Command(1, c.TransferPart(1, 2, 3, offset=4))),
        "region": records.REGION.encode(region),
    }
