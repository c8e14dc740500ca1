"""Changing where bricks are: whole, durable, and mirrored."""

from pathlib import Path

import pytest

from dwd.bricks.io.directory import open_brick
from dwd.bricks.io.locations import BrickLocations
from dwd.codec.volume_identity import BrickLocation, VolumeIdentity
from dwd.daemon.create_volume import make_bricks, plan_volume
from dwd.host.data_dir import DataDirectory, read_identity
from dwd.model.errors import BadConfig, VolumeMismatch
from dwd.model.ids import BrickId


@pytest.fixture
def told() -> list[VolumeIdentity]:
    """What the mirrors heard."""
    return []


@pytest.fixture
def places(tmp_path: Path, told: list[VolumeIdentity]) -> BrickLocations:
    """Two bricks below a data folder."""
    planned = plan_volume(tmp_path / "data", 2, (), None)
    folder = DataDirectory.open(tmp_path / "data")
    folder.put_identity(planned)
    make_bricks(folder, planned)
    return BrickLocations(folder, planned, told.append)


def test_a_brick_is_added(places: BrickLocations, told: list[VolumeIdentity], tmp_path: Path) -> None:
    """The folder is a brick, the identity names it, and the mirrors hear of it."""
    assert places.add_place(tmp_path / "new", BrickId(7)) == BrickLocation(BrickId(7), str(tmp_path / "new"))
    open_brick(tmp_path / "new", places.identity.volume, BrickId(7)).close()
    assert read_identity(tmp_path / "data") == places.identity == told[-1]
    assert [place.id for place in places.identity.bricks] == [1, 2, 7]
    assert places.add_place(tmp_path / "data" / "bricks" / "8", BrickId(8)).path == "bricks/8"


def test_a_brick_is_replaced(places: BrickLocations, tmp_path: Path) -> None:
    """The same id in another folder, with a uuid of its own."""
    volume = places.identity.volume
    before = open_brick(places.path(BrickId(1)), volume, BrickId(1))
    places.replace_place(BrickId(1), tmp_path / "new")
    after = open_brick(places.path(BrickId(1)), volume, BrickId(1))
    assert places.path(BrickId(1)) == tmp_path / "new"
    assert before.superblock.uuid != after.superblock.uuid
    before.close()
    after.close()


def test_a_brick_is_dropped(places: BrickLocations, tmp_path: Path) -> None:
    """It is listed no longer, and its folder stays."""
    path = places.path(BrickId(2))
    places.drop_place(BrickId(2))
    found = read_identity(tmp_path / "data")
    assert found is not None
    assert [place.id for place in found.bricks] == [1]
    assert path.is_dir()
    with pytest.raises(BadConfig, match="no brick 2; this node's bricks are: 1"):
        places.drop_place(BrickId(2))


def test_what_cannot_be_changes_nothing(places: BrickLocations, told: list[VolumeIdentity], tmp_path: Path) -> None:
    """A folder that is not empty, is a brick already, or an id that is taken."""
    before = places.identity
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "thesis").write_bytes(b"mine")
    with pytest.raises(VolumeMismatch, match="not empty"):
        places.add_place(tmp_path / "full", BrickId(3))
    with pytest.raises(VolumeMismatch, match="not empty"):
        places.replace_place(BrickId(1), tmp_path / "full")
    with pytest.raises(BadConfig, match="is already brick 2"):
        places.add_place(places.path(BrickId(2)), BrickId(3))
    with pytest.raises(BadConfig, match="brick 2 already exists"):
        places.add_place(tmp_path / "new", BrickId(2))
    with pytest.raises(BadConfig, match="no brick 9"):
        places.replace_place(BrickId(9), tmp_path / "new")
    no_text = tmp_path / "b\udcff"
    with pytest.raises(BadConfig, match="not valid UTF-8"):
        places.add_place(no_text, BrickId(3))
    assert (places.identity, told) == (before, [])
    assert not (tmp_path / "new").exists()
    assert not no_text.exists()


@pytest.mark.parametrize(
    "folder",
    ["data/bricks/0/in", "data/bricks/0/shards/in", "data/bricks", "data/wal/in", "data/store/in", "data", "."],
)
def test_nothing_of_ours_is_lost_together_with_a_brick(folder: str, places: BrickLocations, tmp_path: Path) -> None:
    """A brick lies in no other, holds no other, and is not among the metadata."""
    (tmp_path / "data" / "wal").mkdir()
    (tmp_path / "data" / "store").mkdir()
    before = places.identity
    with pytest.raises(BadConfig):
        places.add_place((tmp_path / folder).resolve(), BrickId(9))
    assert places.identity == before


def test_a_disk_that_is_not_mounted_is_noticed(places: BrickLocations, tmp_path: Path) -> None:
    """The folders above a brick are not made, but for those below the data folder, which are ours."""
    away = tmp_path / "disks" / "seven" / "brick"
    said = "the parent directory .*/disks/seven does not exist; mount its disk or create the directory"
    with pytest.raises(BadConfig, match=said):
        places.add_place(away, BrickId(7))
    with pytest.raises(BadConfig, match=said):
        places.replace_place(BrickId(1), away)
    assert not (tmp_path / "disks").exists()
    assert places.add_place(tmp_path / "data" / "more" / "7", BrickId(7)).path == "more/7"
