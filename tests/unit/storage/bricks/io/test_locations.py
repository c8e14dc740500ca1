"""Changes to brick locations are atomic, durable and mirrored."""

import subprocess
from pathlib import Path

import pytest

from dwd.codec.volume_identity import BrickLocation, VolumeIdentity
from dwd.daemon.create_volume import make_bricks, plan_volume
from dwd.model.errors import BadConfig, VolumeMismatch
from dwd.model.ids import BrickId
from dwd.storage.bricks.io.directory import open_brick
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.system.host.data_dir import DataDirectory, read_identity


@pytest.fixture
def mirrored() -> list[VolumeIdentity]:
    """Collect the identities that are sent to the mirrors."""
    return []


@pytest.fixture
def locations(tmp_path: Path, mirrored: list[VolumeIdentity]) -> BrickLocations:
    """Return the locations of two bricks below a data directory."""
    planned = plan_volume(tmp_path / "data", 2, (), None)
    data_dir = DataDirectory.open(tmp_path / "data")
    data_dir.put_identity(planned)
    make_bricks(data_dir, planned)
    return BrickLocations(data_dir, planned, mirrored.append)


def test_a_brick_is_added(locations: BrickLocations, mirrored: list[VolumeIdentity], tmp_path: Path) -> None:
    """The directory becomes a brick, the identity lists it, and the mirrors are updated."""
    assert locations.add_place(tmp_path / "new", BrickId(7)) == BrickLocation(BrickId(7), str(tmp_path / "new"))
    open_brick(tmp_path / "new", locations.identity.volume, BrickId(7)).close()
    assert read_identity(tmp_path / "data") == locations.identity == mirrored[-1]
    assert [location.id for location in locations.identity.bricks] == [1, 2, 7]
    assert locations.add_place(tmp_path / "data" / "bricks" / "8", BrickId(8)).path == "bricks/8"


def test_a_brick_is_replaced(locations: BrickLocations, tmp_path: Path) -> None:
    """The brick keeps its id and gets another directory and a new uuid."""
    volume = locations.identity.volume
    before = open_brick(locations.path(BrickId(1)), volume, BrickId(1))
    locations.replace_place(BrickId(1), tmp_path / "new")
    after = open_brick(locations.path(BrickId(1)), volume, BrickId(1))
    assert locations.path(BrickId(1)) == tmp_path / "new"
    assert before.superblock.uuid != after.superblock.uuid
    before.close()
    after.close()


def test_a_renamed_brick_is_recognized(locations: BrickLocations, tmp_path: Path) -> None:
    """The refusal names the command that keeps its data, which is another one in a cluster."""
    old = locations.path(BrickId(2))
    new = old.rename(tmp_path / "new disk")
    with pytest.raises(VolumeMismatch, match=r"brick 2 has moved .*`dwd recover --data .* --brick '.*new disk'`"):
        locations.check_replacement(BrickId(2), new)
    (tmp_path / "data/cluster").mkdir()
    old.mkdir()
    with pytest.raises(VolumeMismatch) as refusal:
        locations.check_addition(new)
    subprocess.run(["sh", "-c", str(refusal.value).split("`")[1]], check=True)
    open_brick(old, locations.identity.volume, BrickId(2)).close()


def test_a_brick_is_dropped(locations: BrickLocations, tmp_path: Path) -> None:
    """It is no longer listed, and its directory is kept."""
    path = locations.path(BrickId(2))
    locations.drop_place(BrickId(2))
    found = read_identity(tmp_path / "data")
    assert found is not None
    assert [location.id for location in found.bricks] == [1]
    assert path.is_dir()
    with pytest.raises(BadConfig, match="no brick 2; this node's bricks are: 1"):
        locations.drop_place(BrickId(2))


def test_a_refused_location_change_has_no_effect(
    locations: BrickLocations, mirrored: list[VolumeIdentity], tmp_path: Path
) -> None:
    """Covers a non-empty directory, an existing brick, a taken or unknown id, and a path that is not UTF-8."""
    before = locations.identity
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "thesis").write_bytes(b"mine")
    with pytest.raises(VolumeMismatch, match="not empty"):
        locations.add_place(tmp_path / "full", BrickId(3))
    with pytest.raises(VolumeMismatch, match="not empty"):
        locations.replace_place(BrickId(1), tmp_path / "full")
    with pytest.raises(BadConfig, match="is already brick 2"):
        locations.add_place(locations.path(BrickId(2)), BrickId(3))
    with pytest.raises(BadConfig, match="brick 2 already exists"):
        locations.add_place(tmp_path / "new", BrickId(2))
    with pytest.raises(BadConfig, match="no brick 9"):
        locations.replace_place(BrickId(9), tmp_path / "new")
    invalid_utf8 = tmp_path / "b\udcff"
    with pytest.raises(BadConfig, match="not valid UTF-8"):
        locations.add_place(invalid_utf8, BrickId(3))
    assert (locations.identity, mirrored) == (before, [])
    assert not (tmp_path / "new").exists()
    assert not invalid_utf8.exists()


@pytest.mark.parametrize(
    "directory",
    ["data/bricks/1/in", "data/bricks/1/shards/in", "data/bricks", "data/wal/in", "data/store/in", "data", "."],
)
def test_a_brick_cannot_overlap_another_brick_or_the_metadata(
    directory: str, locations: BrickLocations, tmp_path: Path
) -> None:
    """Otherwise losing one brick would lose more than its own shards."""
    (tmp_path / "data" / "wal").mkdir()
    (tmp_path / "data" / "store").mkdir()
    before = locations.identity
    with pytest.raises(BadConfig):
        locations.add_place((tmp_path / directory).resolve(), BrickId(9))
    assert locations.identity == before


def test_a_disk_that_is_not_mounted_is_noticed(locations: BrickLocations, tmp_path: Path) -> None:
    """A brick's parent directories are created only below the data directory."""
    unmounted = tmp_path / "disks" / "seven" / "brick"
    message = "the parent directory .*/disks/seven does not exist; mount its disk or create the directory"
    with pytest.raises(BadConfig, match=message):
        locations.add_place(unmounted, BrickId(7))
    with pytest.raises(BadConfig, match=message):
        locations.replace_place(BrickId(1), unmounted)
    assert not (tmp_path / "disks").exists()
    assert locations.add_place(tmp_path / "data" / "more" / "7", BrickId(7)).path == "more/7"
