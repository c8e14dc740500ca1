"""A whole sync is logged in commands that Raft takes, whatever its files are like: a longer one ends the daemon."""

import pytest

from dwd.geo.core import resync_source
from dwd.geo.core.resync_target import catch_up
from dwd.model.errors import RegionRefused
from dwd.model.ids import ROOT, LogIndex
from dwd.model.limits import SYMLINK_BYTES_MAX, XATTR_BYTES_PER_INODE_MAX
from dwd.model.region import ROOT_REALM
from dwd.raft.replication import APPEND_BYTES_MAX
from dwd.statemachine.geo.batching import in_parts
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Link, RemoveXattr, SetXattr, Transfer, encode_command
from dwd.statemachine.schema.region_commands import InodeConflictState
from tests.unit.statemachine.geo.sites import Site, drive, enter, found, listing_sync, sync, take_mixtures
from tests.unit.statemachine.volume import LINK


@pytest.fixture(autouse=True)
def _unwatched(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Site, "keep", lambda *_: None)  # it would read all files behind each command


def _longest(site: Site) -> int:
    return max(len(encode_command(command)) for command in site.log)


def _with_xattrs(*counts: int) -> Site:
    """Files with so many attributes, each a sixteenth of what one may have."""
    home = found()
    for file, count in enumerate(counts):
        number = home.make(b"%d" % file).number
        home.write(number, 0, b"bytes")
        for name in (b"user.%02d" % one for one in range(count)):
            home.do(SetXattr(number, name, bytes(XATTR_BYTES_PER_INODE_MAX // 16 - len(name))))
    return home


@pytest.mark.parametrize("counts", [(16,), (7, 10)])
def test_the_largest_attributes(counts: tuple[int, ...]) -> None:
    """Of one file, or of the last of an answer on top of the others."""
    home = _with_xattrs(*counts)
    late = enter("two", [home])
    assert sync(home, late)
    assert late.view() == home.view()
    assert _longest(late) <= APPEND_BYTES_MAX


@pytest.mark.parametrize("steps", range(3, 7))
def test_broken_off_a_file_counts_the_attributes_that_it_has(steps: int) -> None:
    """It may be taken over so. And the next sync brings the rest."""
    home = _with_xattrs(16)
    late = enter("two", [home])
    drive(catch_up(late.state, home.region, resync_source.begin(home.state)), home, late, steps)
    for number in late.view():
        assert late.inode(number).xattr_bytes == len(late.rows_of(b"X", number)) * XATTR_BYTES_PER_INODE_MAX // 16
    assert sync(home, late)
    assert late.view() == home.view()


def test_attributes_that_were_removed() -> None:
    """The answer does not have them, so its size says nothing of theirs."""
    home = found()
    late = enter("two", [home])
    files = [home.make(b"%d" % one).number for one in range(20)]
    every = [(number, b"user.%0250d" % one) for number in files for one in range(210)]
    for number, name in every:
        home.do(SetXattr(number, name, b""))
    assert sync(home, late)
    for number, name in every:
        home.do(RemoveXattr(number, name))
    assert sync(home, late)
    assert late.view() == home.view()
    assert _longest(late) <= APPEND_BYTES_MAX


def test_a_contest_that_no_command_takes_is_refused() -> None:
    """It cannot come in parts: each that is put takes the place of the one before."""
    site = found()
    row = site.make(b"file")
    names = tuple((ROOT, b"%0255d" % one, b"%0255d" % -one) for one in range(2100))
    step = Transfer(site.region, LogIndex(1), inodes=(row,), contests=(InodeConflictState(row.number, None, names),))
    with pytest.raises(RegionRefused, match="has 2100 links renamed by conflicts"):
        list(in_parts(site.state, step))


def test_a_mixture_with_long_symbolic_links() -> None:
    """Their rows have come and their names have not: each is put anew, with one link."""
    home = found()
    for name in range(APPEND_BYTES_MAX // SYMLINK_BYTES_MAX):
        number = home.make(b"%d" % name, LINK, target=b"t" * SYMLINK_BYTES_MAX).number
        home.do(Link(number, ROOT, b"%d too" % name))
    heir = enter("two", [home])
    listing_sync(home, heir, 9)
    assert (heir.state.volume.inodes, heir.find(b"0")) == (home.state.volume.inodes, None)
    assert take_mixtures(heir, [region_rows.realms(heir.state)[ROOT_REALM]])
    heir.check()
    assert _longest(heir) <= APPEND_BYTES_MAX
