"""What a new home never had is copied aside, once for each taking over."""

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, cast

import pytest
import trio
from blake3 import blake3

from dwd.files.reader import SalvagingReader
from dwd.geo.io.unshipped_store import UnshippedStore
from dwd.geo.resync.divergent_export import DivergentExporter
from dwd.metadata.read_views import ReadViews
from dwd.model.ids import ROOT
from dwd.model.segment import NOWHERE
from dwd.model.units import MIB
from dwd.statemachine.schema.commands import FileData, SetAttributes, StoreData, Unlink
from tests.unit.geo.region_world import Region, World
from tests.unit.statemachine.geo.sites import Site, copy_of, enter, found, ship, sync
from tests.unit.statemachine.geo.test_regions import take_over
from tests.unit.statemachine.volume import DIRECTORY, LINK

if TYPE_CHECKING:
    from dwd.consensus.consensus import Consensus


async def _nothing(*_: object) -> None:
    """There is nothing to wait for."""


async def _follow(site: Site, home: Site, data: Path) -> None:
    """Hear of a new home, keep what it lacks, and have all of it."""
    consensus = cast("Consensus", SimpleNamespace(flush=_nothing, reads=SimpleNamespace(barrier=_nothing)))
    snapshots = ReadViews(consensus, lambda: nullcontext(copy_of(site.state).store))
    reader = SalvagingReader(site.state, Region(site, World()).segments)
    ship(home, site)
    await DivergentExporter(snapshots, reader, site.state, UnshippedStore(data)).keep(home.region)
    assert sync(home, site)


async def test_two_that_took_over_at_one_epoch_have_a_folder_each(tmp_path: Path) -> None:
    """The folder for the first was taken for that of the second: what came from the first went without a copy."""
    one = found()
    two = enter("two", [one])
    three = enter("three", [one, two])
    assert sync(one, two)
    assert sync(one, three)
    one.make(b"of one")
    take_over(two)
    take_over(three)
    two.make(b"of two")
    await _follow(one, two, tmp_path)
    await _follow(one, three, tmp_path)
    assert one.view() == three.view()
    assert _kept(tmp_path) == [["of one"], ["of two"]]


def _parting() -> tuple[Site, Site]:
    """A home with two files, and a region that has taken its place."""
    one = found()
    two = enter("two", [one])
    one.make(b"gone")
    one.make(b"stays")
    assert sync(one, two)
    take_over(two)
    return one, two


async def test_what_is_in_no_file_is_written_down(tmp_path: Path) -> None:
    """A removal, an empty directory and a mode were undone without a word."""
    one, two = _parting()
    one.do(Unlink(ROOT, b"gone"))
    one.do(SetAttributes(one.make(b"new\n", DIRECTORY).number, mode=0o700))
    await _follow(one, two, tmp_path)
    assert _kept(tmp_path) == [[]]
    (notes,) = await trio.Path(tmp_path).glob("*/*.txt")
    _, root, *names, new = (await notes.read_text()).splitlines()
    assert root.endswith(" /")
    assert sorted(names) == ["    new\\x0a", "    stays"]
    assert new == "drwx------ 1000:1000 /new\\x0a"


async def test_holes_stay_holes(tmp_path: Path) -> None:
    """Else the image of a disk fills the data folder, where the log is."""
    one, two = _parting()
    image = one.make(b"image").number
    for offset in (MIB, MIB + 2, 9 * MIB):
        one.write(image, offset, b"ab")
    one.do(SetAttributes(image, size=16 * MIB))
    content = one.read(image)
    await _follow(one, two, tmp_path)
    (copy,) = await trio.Path(tmp_path).glob("*/*/image")
    assert await copy.read_bytes() == content
    assert (await copy.stat()).st_blocks * 512 < MIB


@pytest.mark.parametrize("folder", [(b"/" + b"\xff" * 255) * 15, b"/d" * 1100], ids=["long", "deep"])
def test_a_path_that_the_data_folder_has_no_room_for(tmp_path: Path, folder: bytes) -> None:
    """With the first the old home never followed the new one; the second was a RecursionError."""
    kept = UnshippedStore(tmp_path)
    kept.begin("branch")
    kept.append("branch", folder + b"/" + b"f" * 250, 0, b"far down")
    kept.finish("branch")
    (copy,) = tmp_path.glob("*/branch/(too long *)/f*")
    assert copy.read_bytes() == b"far down"
    assert Path(f"{copy.parent}.path").read_bytes() == folder


@pytest.mark.parametrize("ours", ["(incomplete)", "(too long {})", "(too long {}).path"])
async def test_a_name_like_one_of_ours_leads_nowhere(tmp_path: Path, ours: str) -> None:
    """As a file it kept the old home from following; as a symbolic link it had the daemon write where it led."""
    (one, two), outside, parent = _parting(), trio.Path(tmp_path / "outside"), ROOT
    await outside.mkdir()
    name, target = ours.format(blake3(b"/d" * 256).hexdigest(16)), outside / ("new" if ".path" in ours else "")
    one.make(name.encode(), LINK, target=bytes(target))
    for _ in range(0 if ours == "(incomplete)" else 256):
        parent = one.make(b"d", DIRECTORY, parent).number
    file = one.make(b"file", parent=parent).number
    one.do(StoreData(None, (FileData(file, ((0, 1, NOWHERE),) if parent == ROOT else ()),)))
    await _follow(one, two, tmp_path)
    assert not list(await outside.iterdir())
    assert {f"({name}", name.removesuffix(".path")} <= set(_kept(tmp_path)[0])


def _kept(data: Path) -> list[list[str]]:
    return [[file.name for file in Path(folder).iterdir()] for folder in UnshippedStore(data).names()]


@pytest.mark.parametrize("below", [b"", b"/inner"])
def test_nothing_is_written_through_a_link(tmp_path: Path, below: bytes) -> None:
    """A file without a name is kept under one that a user can give to a link."""
    files, outside = UnshippedStore(tmp_path / "data"), tmp_path / "outside"
    if below:
        outside.mkdir()
    files.begin("kept")
    files.link("kept", b"/inode 7", bytes(outside))
    files.append("kept", b"/inode 7" + below, 0, b"bytes")
    files.finish("kept")
    assert not outside.is_file()
    assert not (outside / "inner").exists()
    (kept,) = (tmp_path / "data/unshipped/kept").glob("(*)/*")
    assert kept.read_bytes() == b"bytes"
