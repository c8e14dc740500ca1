"""Changes that the new primary never received are exported, once per promotion."""

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, cast

import pytest
import trio
from blake3 import blake3

from dwd.geo.io.unshipped_store import UnshippedStore
from dwd.geo.resync.divergent_export import DivergentExporter
from dwd.model.ids import ROOT
from dwd.model.protection import Protection
from dwd.model.segment import NOWHERE
from dwd.model.units import MIB
from dwd.statemachine.schema.commands import FileData, SetAttributes, StoreData, Unlink
from dwd.storage.files.reader import SalvagingReader
from dwd.storage.metadata.read_views import ReadViews
from tests.unit.fixtures.fakes import MemorySegments
from tests.unit.fixtures.lone_hooks import proceed
from tests.unit.statemachine.geo.promotion import promote
from tests.unit.statemachine.geo.sites import Site, add_region, copy_of, create_first_region, ship, sync
from tests.unit.statemachine.volume import DIRECTORY, LINK

if TYPE_CHECKING:
    from dwd.storage.consensus.consensus import Consensus


async def _noop(*_: object) -> None:
    """Stand in for a wait that has nothing to do."""


async def _follow(site: Site, primary: Site, data_dir: Path) -> None:
    """Learn of a new primary, export the changes that it lacks, and resync from it."""
    consensus = cast("Consensus", SimpleNamespace(flush=_noop, reads=SimpleNamespace(barrier=_noop)))
    snapshots = ReadViews(consensus, lambda: nullcontext(copy_of(site.state).store))
    reader = SalvagingReader(site.state, MemorySegments(site, Protection(1, 0)))
    ship(primary, site)
    await DivergentExporter(snapshots, reader, site.state, UnshippedStore(data_dir), audit=proceed).keep(primary.region)
    assert sync(primary, site)


async def test_two_promotions_in_one_epoch_get_separate_export_directories(tmp_path: Path) -> None:
    """Regression: the first directory was mistaken for the second, so the first primary's changes were not exported."""
    site = create_first_region()
    two = add_region("two", [site])
    three = add_region("three", [site, two])
    assert sync(site, two)
    assert sync(site, three)
    site.make(b"of one")
    promote(two)
    promote(three)
    two.make(b"of two")
    await _follow(site, two, tmp_path)
    await _follow(site, three, tmp_path)
    assert site.view() == three.view()
    assert _exported_names(tmp_path) == [["of one"], ["of two"]]


def _after_promotion() -> tuple[Site, Site]:
    """Return a former primary with two files, and the region that replaced it."""
    site = create_first_region()
    two = add_region("two", [site])
    site.make(b"gone")
    site.make(b"stays")
    assert sync(site, two)
    promote(two)
    return site, two


async def test_metadata_only_changes_are_listed_in_a_text_file(tmp_path: Path) -> None:
    """Regression: a removal, an empty directory and a mode change were undone silently."""
    site, two = _after_promotion()
    site.do(Unlink(ROOT, b"gone"))
    site.do(SetAttributes(site.make(b"new\n", DIRECTORY).number, mode=0o700))
    await _follow(site, two, tmp_path)
    assert _exported_names(tmp_path) == [[]]
    (notes,) = await trio.Path(tmp_path).glob("*/*.txt")
    _, root, *names, new = (await notes.read_text()).splitlines()
    assert root.endswith(" /")
    assert sorted(names) == ["    new\\x0a", "    stays"]
    assert new == "drwx------ 1000:1000 /new\\x0a"


async def test_exported_files_stay_sparse(tmp_path: Path) -> None:
    """Otherwise a disk image could fill the data directory, which also holds the log."""
    site, two = _after_promotion()
    image = site.make(b"image").number
    for offset in (MIB, MIB + 2, 9 * MIB):
        site.write(image, offset, b"ab")
    site.do(SetAttributes(image, size=16 * MIB))
    content = site.read(image)
    await _follow(site, two, tmp_path)
    (copy,) = await trio.Path(tmp_path).glob("*/*/image")
    assert await copy.read_bytes() == content
    assert (await copy.stat()).st_blocks * 512 < MIB


@pytest.mark.parametrize("directory", [(b"/" + b"\xff" * 255) * 15, b"/d" * 1100], ids=["long", "deep"])
def test_a_path_too_long_for_the_data_directory_is_shortened(tmp_path: Path, directory: bytes) -> None:
    """Regression: a long path kept the old primary from following the new one. A deep one raised RecursionError."""
    store = UnshippedStore(tmp_path)
    store.begin("branch")
    store.append("branch", directory + b"/" + b"f" * 250, 0, b"far down")
    store.finish("branch")
    (copy,) = tmp_path.glob("*/branch/(too long *)/f*")
    assert copy.read_bytes() == b"far down"
    assert Path(f"{copy.parent}.path").read_bytes() == directory


@pytest.mark.parametrize("reserved", ["(incomplete)", "(too long {})", "(too long {}).path"])
async def test_a_file_with_a_reserved_name_cannot_redirect_the_export(tmp_path: Path, reserved: str) -> None:
    """Regression: such a file blocked the old primary, and such a symbolic link redirected the daemon's writes."""
    (site, two), outside, parent = _after_promotion(), trio.Path(tmp_path / "outside"), ROOT
    await outside.mkdir()
    name, target = reserved.format(blake3(b"/d" * 256).hexdigest(16)), outside / ("new" if ".path" in reserved else "")
    site.make(name.encode(), LINK, target=bytes(target))
    for _ in range(0 if reserved == "(incomplete)" else 256):
        parent = site.make(b"d", DIRECTORY, parent).number
    file = site.make(b"file", parent=parent).number
    site.do(StoreData(None, (FileData(file, ((0, 1, NOWHERE),) if parent == ROOT else ()),)))
    await _follow(site, two, tmp_path)
    assert not list(await outside.iterdir())
    assert {f"({name}", name.removesuffix(".path")} <= set(_exported_names(tmp_path)[0])


def _exported_names(data_dir: Path) -> list[list[str]]:
    return [[file.name for file in Path(directory).iterdir()] for directory in UnshippedStore(data_dir).names()]


@pytest.mark.parametrize("below", [b"", b"/inner"])
def test_the_export_never_writes_through_a_symbolic_link(tmp_path: Path, below: bytes) -> None:
    """An unlinked file is exported under a name that a user could also give to a link."""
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
