"""A forced promotion after an interrupted full resync never exposes data that was not written."""

from collections.abc import Callable
from itertools import count

import pytest
from msgspec.structs import replace

from dwd.geo.core import placeholders, resync_source, resync_target
from dwd.model.ids import InodeNumber
from dwd.model.region import ROOT_REALM
from dwd.statemachine.geo import missing_data, primary_change
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.geo.resync_messages import SuspectInodes
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import FileData, SetAttributes, StoreData
from tests.harness.sizes import sampled
from tests.unit.statemachine.geo.sites import (
    Site,
    add_region,
    create_first_region,
    force_promote,
    listing_sync,
    ship,
    sync,
)


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resync_target, "SEGMENT_BYTES_MAX", 4)
    monkeypatch.setattr(placeholders, "SEGMENT_BYTES_MAX", 4)
    monkeypatch.setattr(placeholders, "_RANGES_MAX", 3)


def _write(site: Site, number: InodeNumber, offset: int, data: bytes) -> None:
    """Write data and update the mtime, as a mount does."""
    site.do(StoreData(site.segment(data), (FileData(number, ((offset, len(data), 0),), mtime=site.now + 1),)))


def _pair(files: int) -> tuple[Site, Site, list[InodeNumber]]:
    primary = create_first_region()
    numbers = [primary.make(b"%d" % index).number for index in range(files)]
    for number in numbers:
        _write(primary, number, 0, b"old bytes")
    secondary = add_region("two", [primary])
    sync(primary, secondary)
    return primary, secondary, numbers


def _force_promote(site: Site) -> None:
    assert force_promote(site, [region_rows.realms(site.state)[ROOT_REALM]])
    site.check()


def _changed_pair() -> tuple[Site, Site]:
    """Return a primary with every kind of unreplicated file change, new files last, and its secondary."""
    primary, secondary, (longer, patched, rewritten, touched, _) = _pair(5)
    _write(primary, longer, 9, b" AND MORE")
    _write(primary, patched, 2, b"PATCH")
    primary.do(SetAttributes(rewritten, size=0))
    _write(primary, rewritten, 0, b"SHORT")
    primary.do(SetAttributes(touched, 0o600))
    _write(primary, primary.make(b"new").number, 0, b"ALL OF IT IS NEW")
    sparse = primary.make(b"sparse").number
    _write(primary, sparse, 6, b"ISLAND")
    primary.do(SetAttributes(sparse, size=20))
    return primary, secondary


def _files(site: Site) -> dict[InodeNumber, bytes]:
    return {number: site.read(number) for number in site.view() if site.inode(number).is_regular}


def _is_consistent(content: bytes, wanted: bytes) -> bool:
    """Return whether every byte that is present is correct, and no hole is marked missing."""
    pairs = zip(content, wanted, strict=False)
    return all(have == want or (have == ord("?") and want) for have, want in pairs)


@pytest.mark.parametrize("resync", [sync, listing_sync])
@pytest.mark.parametrize("before", sampled([9, 0, 20], 3))
def test_forced_promotion_at_any_resync_step_exposes_no_wrong_data(
    resync: Callable[[Site, Site, int], bool], before: int
) -> None:
    """Each file is either the old version, or the new version with only new data missing.

    This also holds after an earlier interrupted resync.
    """
    for steps in count(1):
        primary, secondary = _changed_pair()
        old, new = _files(secondary), _files(primary)
        resync(primary, secondary, before)
        resync(primary, secondary, steps)
        if not region_rows.is_copied(secondary.state, region_rows.realms(secondary.state)[ROOT_REALM]):
            assert _files(secondary) == new
            return
        _force_promote(secondary)
        for number, content in _files(secondary).items():
            assert content == old.get(number) or (
                len(content) == len(new[number]) and _is_consistent(content, new[number])
            )
            assert missing_data.has_missing(secondary.state, number) == (b"?" in content)
            kept = zip(content, old.get(number, b""), new[number], strict=False)
            assert all(have == was for have, was, now in kept if was == now)


def test_a_partially_listed_file_exposes_no_wrong_data(monkeypatch: pytest.MonkeyPatch) -> None:
    """The file may be too short, but then its end is unreadable."""
    monkeypatch.setattr(resync_source, "_PIECE_ROWS", 2)
    for steps in count(3):
        primary, secondary, _ = _pair(0)
        number = primary.make(b"large").number
        for offset in (0, 3, 6, 9, 14):
            _write(primary, number, offset, b"NEW")
        if listing_sync(primary, secondary, steps):
            assert secondary.view() == primary.view()
            return
        content, wanted = secondary.read(number), primary.read(number)
        assert _is_consistent(content, wanted) if len(content) == len(wanted) else content.endswith(b"?")
        assert _is_consistent(content[:-1], wanted)


def test_data_that_is_only_being_resent_stays_readable() -> None:
    """The file is unchanged, but the primary does not know that the secondary has it."""
    primary, secondary, (number,) = _pair(1)
    primary_change.tear(secondary.state, primary.region, ())
    listing_sync(primary, secondary, 3)
    assert secondary.read(number) == b"old bytes"


def test_data_that_may_be_the_only_intact_copy_stays_readable() -> None:
    """This covers a silently diverged file and a former primary, which exports data that is really missing."""
    primary, secondary, (number,) = _pair(1)
    _write(primary, number, 4, b"BYTES TOO")
    listing_sync(primary, secondary, 3, SuspectInodes(frozenset({number}), frozenset({number})))
    assert secondary.read(number) == b"old bytes????"

    primary, secondary, (number,) = _pair(1)
    primary.make(b"stray")
    secondary.do(replace(shown(region_rows.realms(secondary.state)[ROOT_REALM]), primary=secondary.region, epoch=2))
    _write(secondary, number, 4, b"BYTES TOO")
    ship(secondary, primary)
    listing_sync(secondary, primary, 3)
    assert primary.read(number) == b"old bytes????"


def test_missing_data_is_no_longer_awaited_after_a_forced_promotion() -> None:
    """Health then reports it, other regions receive it as missing, and overwriting it clears the mark."""
    primary, secondary, (number,) = _pair(1)
    _write(primary, number, 9, b" AND MORE")
    listing_sync(primary, secondary, 3)
    assert missing_data.is_awaited(secondary.state, number)
    _force_promote(secondary)
    assert not missing_data.is_awaited(secondary.state, number)
    assert missing_data.as_of(secondary.state, number, (0, 18), missing_data.NOW) == [(0, 9)]
    _write(secondary, number, 9, b" and less")
    assert (secondary.read(number), missing_data.has_missing(secondary.state, number)) == (b"old bytes and less", False)
