"""A whole sync that is broken off, and taken over by force, leaves no bytes that nobody wrote."""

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
from tests.unit.statemachine.geo.sites import Site, enter, found, listing_sync, ship, sync, take_mixtures


@pytest.fixture(autouse=True)
def _small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resync_target, "SEGMENT_BYTES_MAX", 4)
    monkeypatch.setattr(placeholders, "SEGMENT_BYTES_MAX", 4)
    monkeypatch.setattr(placeholders, "_RANGES_MAX", 3)


def _write(site: Site, number: InodeNumber, offset: int, data: bytes) -> None:
    """With a time, as a mount does it."""
    site.do(StoreData(site.segment(data), (FileData(number, ((offset, len(data), 0),), mtime=site.now + 1),)))


def _pair(files: int) -> tuple[Site, Site, list[InodeNumber]]:
    home = found()
    numbers = [home.make(b"%d" % one).number for one in range(files)]
    for number in numbers:
        _write(home, number, 0, b"old bytes")
    heir = enter("two", [home])
    sync(home, heir)
    return home, heir, numbers


def _force(site: Site) -> None:
    assert take_mixtures(site, [region_rows.realms(site.state)[ROOT_REALM]])
    site.check()


def _changed() -> tuple[Site, Site]:
    """In each way; the last ones are new."""
    home, heir, (longer, patched, anew, touched, _) = _pair(5)
    _write(home, longer, 9, b" AND MORE")
    _write(home, patched, 2, b"PATCH")
    home.do(SetAttributes(anew, size=0))
    _write(home, anew, 0, b"SHORT")
    home.do(SetAttributes(touched, 0o600))
    _write(home, home.make(b"new").number, 0, b"ALL OF IT IS NEW")
    sparse = home.make(b"sparse").number
    _write(home, sparse, 6, b"ISLAND")
    home.do(SetAttributes(sparse, size=20))
    return home, heir


def _files(site: Site) -> dict[InodeNumber, bytes]:
    return {number: site.read(number) for number in site.view() if site.inode(number).is_regular}


def _fits(content: bytes, wanted: bytes) -> bool:
    """What is not missing is right, and no hole is missing."""
    pairs = zip(content, wanted, strict=False)
    return all(have == want or (have == ord("?") and want) for have, want in pairs)


@pytest.mark.parametrize("whole_sync", [sync, listing_sync])
@pytest.mark.parametrize("before", [0, 9, 20])
def test_at_every_step(whole_sync: Callable[[Site, Site, int], bool], before: int) -> None:
    """A file is as it was, or as it is with nothing but new bytes missing; also behind a sync that was broken off."""
    for steps in count(1):
        home, heir = _changed()
        old, new = _files(heir), _files(home)
        whole_sync(home, heir, before)
        whole_sync(home, heir, steps)
        if not region_rows.is_copied(heir.state, region_rows.realms(heir.state)[ROOT_REALM]):
            assert _files(heir) == new
            return
        _force(heir)
        for number, content in _files(heir).items():
            assert content == old.get(number) or (len(content) == len(new[number]) and _fits(content, new[number]))
            assert missing_data.has_missing(heir.state, number) == (b"?" in content)
            kept = zip(content, old.get(number, b""), new[number], strict=False)
            assert all(have == was for have, was, now in kept if was == now)


def test_a_file_that_is_told_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may be too short, but then its end cannot be read."""
    monkeypatch.setattr(resync_source, "_PIECE_ROWS", 2)
    for steps in count(3):
        home, heir, _ = _pair(0)
        number = home.make(b"large").number
        for offset in (0, 3, 6, 9, 14):
            _write(home, number, offset, b"NEW")
        if listing_sync(home, heir, steps):
            assert heir.view() == home.view()
            return
        content, wanted = heir.read(number), home.read(number)
        assert _fits(content, wanted) if len(content) == len(wanted) else content.endswith(b"?")
        assert _fits(content[:-1], wanted)


def test_bytes_stay_that_are_only_sent_again() -> None:
    """The file has not changed, and the home does not know that we have it."""
    home, heir, (number,) = _pair(1)
    primary_change.tear(heir.state, home.region, ())
    listing_sync(home, heir, 3)
    assert heir.read(number) == b"old bytes"


def test_bytes_stay_that_may_be_the_only_sound_ones() -> None:
    """Of a file that differs in silence; and at a home that was replaced, which copies aside what is really missing."""
    home, heir, (number,) = _pair(1)
    _write(home, number, 4, b"BYTES TOO")
    listing_sync(home, heir, 3, SuspectInodes(frozenset({number}), frozenset({number})))
    assert heir.read(number) == b"old bytes????"

    home, heir, (number,) = _pair(1)
    home.make(b"stray")
    heir.do(replace(shown(region_rows.realms(heir.state)[ROOT_REALM]), home=heir.region, epoch=2))
    _write(heir, number, 4, b"BYTES TOO")
    ship(heir, home)
    listing_sync(heir, home, 3)
    assert home.read(number) == b"old bytes????"


def test_it_is_a_harm_once_no_sync_will_bring_them() -> None:
    """Then health tells of it, another region gets them as missing, and a write ends it."""
    home, heir, (number,) = _pair(1)
    _write(home, number, 9, b" AND MORE")
    listing_sync(home, heir, 3)
    assert missing_data.is_awaited(heir.state, number)
    _force(heir)
    assert not missing_data.is_awaited(heir.state, number)
    assert missing_data.as_of(heir.state, number, (0, 18), missing_data.NOW) == [(0, 9)]
    _write(heir, number, 9, b" and less")
    assert (heir.read(number), missing_data.has_missing(heir.state, number)) == (b"old bytes and less", False)
