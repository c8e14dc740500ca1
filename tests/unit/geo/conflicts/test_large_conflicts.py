"""Showing conflicts takes bounded time and fits the reply limit, whatever the files contain."""

from typing import cast

from msgspec.json import encode

from dwd.geo.conflicts.operations import ConflictOperations
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.units import GIB
from dwd.statemachine.namespace.queries import extents_within
from dwd.storage.files.reader import FileReader
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.admin.conflicts import ConflictDiffReport
from dwd.wire.admin.protocol import REPLY_BYTES_MAX
from tests.unit.geo.conflicts.site_metadata import SiteMetadata
from tests.unit.statemachine.geo.merging_pair import NOON
from tests.unit.statemachine.geo.merging_sites import DIRECTORY, Site, exchange, make, sites, write


class _Reader:
    """A reader of inline files that fails after too many reads."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self.left = 16

    async def read(self, number: InodeNumber, offset: int, length: int) -> bytes:
        self.left -= 1
        assert self.left > 0
        image = bytearray(length)
        for start, extent in extents_within(self._site.state, number, offset, offset + length):
            image[start - offset : start - offset + extent.length] = extent.data
        return bytes(image)


def _conflicts(site: Site) -> ConflictOperations:
    return ConflictOperations(cast("Metadata", SiteMetadata(site)), cast("FileReader", _Reader(site)))


async def _diff(*files: dict[int, bytes]) -> ConflictDiffReport:
    """Diff two conflicting files of one name, each given as bytes by offset."""
    both = sites(2)
    for site, pieces in zip(both, files, strict=True):
        number = make(site, b"f", NOON)
        for offset, data in pieces.items():
            site.do(write(number, offset, data, inline=True), NOON)
    exchange(both, NOON + 1)
    conflicts = _conflicts(both[0])
    return await conflicts.diff(conflicts.list("").conflicts[0].id)


async def test_holes_common_to_both_files_are_not_read() -> None:
    """For two disk images, the daemon used to compare zeros and serve no requests meanwhile."""
    end = 8000 * GIB
    assert (await _diff({0: b"a", GIB: b"\0", end: b"ab"}, {0: b"a", end: b"ac"})).differ_at == end + 1
    assert (await _diff({0: b"a", end: b"z"}, {0: b"a", GIB + 1: b"b", end: b"z"})).differ_at == GIB + 1


async def test_a_line_diff_is_skipped_if_it_would_be_slow() -> None:
    """With every other line changed, the time is quadratic: a minute for 256 KiB."""
    ours = b"".join(b"%d\n" % at for at in range(4000))
    assert "@@ -1998,7 +1998,7 @@" in (await _diff({0: ours}, {0: ours.replace(b"\n2000\n", b"\nx\n")})).lines
    theirs = b"".join(b"%d\n" % (at if at % 2 else -at) for at in range(4000))
    found = await _diff({0: ours}, {0: theirs})
    assert (found.differ_at, found.lines) == (4, ())


def test_long_paths_are_listed_in_pages_that_fit() -> None:
    """The whole list used to be refused as too large, which hid every conflict."""
    both, directory = sites(2), ROOT
    for _ in range(15):
        directory = make(both[0], b"\xff" * 255, NOON, DIRECTORY, directory)
    exchange(both, NOON)
    for site in both:
        for number in range(40):
            make(site, b"%d" % number, NOON + 1, parent=directory)
    exchange(both, NOON + 2)
    pages = [_conflicts(both[0]).list("")]
    while pages[-1].more:
        pages.append(_conflicts(both[0]).list(pages[-1].conflicts[-1].id))
    assert len({row.id for page in pages for row in page.conflicts}) == 40
    assert max(len(encode(page)) for page in pages) < REPLY_BYTES_MAX
