"""Queries: directory listing by cookie under concurrent changes, and extent ranges of files."""

import errno
import stat
from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.limits import DIRECTORY_PAGE_BYTES_MAX
from dwd.statemachine.namespace import queries
from dwd.statemachine.namespace.queries import extents_within, list_directory, list_rows, list_xattrs, lookup, orphans
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.commands import Rename, Unlink
from dwd.statemachine.schema.store_memory import MemoryStore
from dwd.wire.messages import Entries, EntryRows, decode_reply, encode_message
from tests.harness.sizes import size
from tests.unit.statemachine.volume import DIRECTORY, LINK, Volume


def list_all(volume: Volume, limit: int) -> list[bytes]:
    """List the root page by page."""
    names, cookie, complete = [], 0, False
    while not complete:
        page, complete = list_directory(volume.state, ROOT, cookie, limit)
        assert len(page) <= limit
        assert complete or page
        names += [listed.name for listed in page]
        assert len(names) <= 20_000, "the listing does not end"
        cookie = page[-1].cookie if page else cookie
    return names


@settings(max_examples=size(20, 60))
@given(
    st.sets(
        st.binary(min_size=1, max_size=3).filter(lambda n: not {0, 47} & set(n) and n not in {b".", b".."}), max_size=30
    ),
    st.lists(st.tuples(st.integers(1, 5), st.lists(st.integers(0, 40), max_size=3)), min_size=1, max_size=40),
)
def test_unchanged_names_are_listed_exactly_once(names: set[bytes], rounds: list[tuple[int, list[int]]]) -> None:
    """This holds for any page size and any creates and unlinks between pages."""
    volume = Volume()
    unchanged = {b"stay" + n for n in names}
    for name in unchanged:
        volume.make(name)
    seen: list[bytes] = []
    cookie, round_index, complete = 0, 0, False
    while not complete:
        limit, changes = rounds[round_index % len(rounds)]
        page, complete = list_directory(volume.state, ROOT, cookie, limit)
        seen += [listed.name for listed in page]
        cookie = page[-1].cookie if page else cookie
        for change in changes if round_index < 60 else []:
            name = b"go%d" % change
            if volume.find(name) is None:
                volume.make(name)
            else:
                volume.do(Unlink(ROOT, name))
        round_index += 1
        assert round_index < 1000, "the listing does not end"
    assert sorted(n for n in seen if n.startswith(b"stay")) == sorted(unchanged)


@pytest.mark.parametrize("limit", [1, 2, 3, 100])
def test_names_with_the_same_hash_get_distinct_cookies(limit: int, monkeypatch: pytest.MonkeyPatch) -> None:
    volume = Volume()
    monkeypatch.setattr(keys, "name_hash", lambda name, seed: len(name) % 2)
    names = sorted([b"%d" % i for i in range(20)] + [b"x%02d" % i for i in range(20)])
    for name in names:
        volume.make(name)
    assert sorted(list_all(volume, limit)) == names


def test_cookies_increase_from_3_and_fit_in_63_bits(volume: Volume) -> None:
    """A listing can also start below the first cookie or beyond the last."""
    for i in range(50):
        volume.make(b"%d" % i)
    page, complete = list_directory(volume.state, ROOT, 0, 100)
    cookies = [listed.cookie for listed in page]
    assert complete
    assert cookies == sorted(set(cookies))
    assert 3 <= cookies[0] <= cookies[-1] < 1 << 63
    assert [listed.inode for listed in page] == [volume.find(listed.name) for listed in page]
    for start in (1, 2):
        assert list_directory(volume.state, ROOT, start, 100)[0] == page
    assert list_directory(volume.state, ROOT, (1 << 63) - 1, 100) == ([], True)


def test_listing_resumes_after_the_cookie_of_a_removed_name(volume: Volume) -> None:
    """The same holds for a name that was moved to another directory."""
    for i in range(10):
        volume.make(b"%d" % i)
    names = list_all(volume, 100)
    cookie = list_directory(volume.state, ROOT, 0, 5)[0][-1].cookie
    volume.do(Unlink(ROOT, names[4]))
    volume.make(b"d", DIRECTORY)
    volume.do(Rename(ROOT, names[3], InodeNumber(12), b"x"))
    remaining = [listed.name for listed in list_directory(volume.state, ROOT, cookie, 100)[0]]
    assert [n for n in remaining if n != b"d"] == names[5:]


def test_pages_fit_in_a_frame(volume: Volume) -> None:
    """A page of symbolic links with the longest targets ends before it outgrows a frame, and none is lost."""
    for i in range(150):
        volume.make(b"%d" % i, LINK, target=b"x" * 4095)
    page, complete = list_directory(volume.state, ROOT, 0, 1024)
    assert not complete
    assert DIRECTORY_PAGE_BYTES_MAX < sum(len(e.inode.target) for e in page) + 100 * len(page) < 1 << 19
    assert len(set(list_all(volume, 1024))) == 150


class CountingStore(MemoryStore):
    """Counts the rows that range scans return."""

    rows = 0

    def range(self, start: bytes, end: bytes, limit: int = 0) -> Iterator[tuple[bytes, bytes]]:
        """Scan the store and count the rows."""
        for row in super().range(start, end, limit):
            self.rows += 1
            yield row


def test_a_large_directory_is_listed_with_batched_inode_reads(volume: Volume, monkeypatch: pytest.MonkeyPatch) -> None:
    """The result is the same, and the store is read for a few hundred inodes at a time."""
    for i in range(600):
        volume.make(b"%d" % i)
    listed = list_directory(volume.state, ROOT, 0, 1024)
    batch_sizes: list[int] = []
    get_once = volume.store.get_once

    def counted(wanted: list[bytes]) -> list[bytes | None]:
        batch_sizes.append(len(wanted))
        return get_once(wanted)

    monkeypatch.setattr(queries, "_KEPT_MAX", 500)
    monkeypatch.setattr(volume.store, "get_once", counted)
    assert (list_directory(volume.state, ROOT, 0, 1024), batch_sizes) == (listed, [256, 256, 88])


def test_listing_is_linear() -> None:
    """Listing 10,000 entries in pages of 100 returns each name once and reads barely more rows than that."""
    volume = Volume()
    for i in range(10_000):
        volume.make(b"%d" % i)
    counting = CountingStore()
    for key, value in volume.store.range(b"", b"\xff"):
        counting.put(key, value)
    volume.state.store = counting
    names = list_all(volume, 100)
    assert len(names) == len(set(names)) == 10_000
    assert counting.rows <= 10_000 * 1.05


def test_lookup_returns_none_for_a_free_name_and_refuses_a_bad_parent(volume: Volume) -> None:
    """The parent must exist and be a directory."""
    file = volume.make(b"f")
    assert lookup(volume.state, ROOT, b"f") == file
    assert lookup(volume.state, ROOT, b"x" * 1000) is None
    for parent, number in ((file.number, errno.ENOTDIR), (InodeNumber(77), errno.ENOENT)):
        with pytest.raises(NamespaceRefusal) as refusal:
            lookup(volume.state, parent, b"f")
        assert refusal.value.number == number
    with pytest.raises(NamespaceRefusal):
        list_xattrs(volume.state, InodeNumber(77))


def test_extents_are_clipped_to_the_requested_range(volume: Volume) -> None:
    """Holes are omitted."""
    file = volume.make(b"f").number
    volume.write(file, 10, b"abcdef")
    volume.write(file, 20, b"ghijkl", inline=True)

    def within(start: int, end: int) -> list[tuple[int, int, int]]:
        return [(offset, e.length, e.at) for offset, e in extents_within(volume.state, file, start, end)]

    assert within(0, 100) == [(10, 6, 0), (20, 6, 0)]
    assert within(12, 22) == [(12, 4, 2), (20, 2, 0)]
    assert within(13, 14) == [(13, 1, 3)]
    assert within(16, 20) == within(26, 90) == within(12, 12) == []
    assert volume.read(file, 12, 10) == b"cdef\0\0\0\0gh"


def test_orphans_are_listed_up_to_the_limit(volume: Volume) -> None:
    for i in range(5):
        volume.make(b"%d" % i, stat.S_IFIFO | 0o600)
        volume.do(Unlink(ROOT, b"%d" % i))
    assert orphans(volume.state, 3) == [2, 3, 4]
    assert len(orphans(volume.state, 99)) == 5


def test_raw_entry_rows_decode_to_the_same_entries() -> None:
    """The daemon sends the rows to a mount without decoding them."""
    volume = Volume()
    for number in range(50):
        volume.make(b"file %d" % number)
    volume.make(b"folder", mode=DIRECTORY)
    volume.make(b"link", mode=LINK, target=b"somewhere")
    rows, complete = list_rows(volume.state, ROOT, 0, 40)
    listed, listed_complete = list_directory(volume.state, ROOT, 0, 40)
    assert complete is listed_complete is False
    assert decode_reply(encode_message(EntryRows(rows, complete))) == Entries(tuple(listed), complete)
    assert [entry.inode for entry in listed] == [volume.state.inode(entry.inode.number) for entry in listed]
