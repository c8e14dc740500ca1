"""Data folders in the making: the first node of a cluster, and one that joins; what is there is never harmed."""

import os
from pathlib import Path

import msgspec
import pytest

from dwd.cli import init_join
from dwd.codec.join_token import JoinToken, encode_token
from dwd.codec.node_settings import NodeSettings
from dwd.codec.volume_identity import VolumeIdentity
from dwd.daemon.config import ServeOptions, with_config
from dwd.host.data_dir import DataDirectory, read_identity
from dwd.host.wall_clock import SystemClock
from dwd.model.errors import BadConfig, BadToken, DataBusy, NothingToDo, Unreachable, VolumeMismatch
from dwd.model.ids import NodeId, VolumeId
from dwd.model.protection import Protection
from dwd.model.tiers import Availability, PlacementSettings, Tier
from dwd.model.topology import Level
from dwd.security.pki.certificates import certified_pem
from dwd.security.pki.cluster_dir import ClusterDirectory
from dwd.wire.admin.cluster import InitRequest, NodeJoinRequest
from dwd.wire.peer_messages import JoinAccepted, JoinRequest

VOLUME = VolumeId(b"v" * 16)
THREE = NodeId(3)
INIT = InitRequest(name="a", listen="127.0.0.1:7420", rack="r1")
FIRST = NodeSettings("first", "h:1", "h:1", "default", "default", "default", witness=False)


class FakeCluster:
    """A cluster that takes in who has its secret; its authority is real."""

    def __init__(self, folder: Path) -> None:
        first = ClusterDirectory(folder)
        first.begin(VOLUME, NodeId(1), FIRST, SystemClock())
        self.issuer = first.issuer(VOLUME, SystemClock())
        self.token = encode_token(JoinToken(VOLUME, self.issuer.fingerprint, b"s" * 32, ("h:1",)))
        self.requests: list[JoinRequest] = []
        self.failures: list[Exception] = []
        self.choices = PlacementSettings()

    def ask(self, token: JoinToken, request: JoinRequest) -> JoinAccepted:
        """In the place of ask_to_join."""
        self.requests.append(request)
        if self.failures:
            raise self.failures.pop()
        assert token.secret == request.secret == b"s" * 32
        return JoinAccepted(
            THREE,
            VOLUME,
            5,
            Protection(4, 2),
            self.issuer.issue(THREE, request.csr),
            self.issuer.ca,
            b"" if request.witness else self.issuer.ca_key,
            ((NodeId(1), "h:1"), (THREE, request.address)),
            self.choices,
        )

    def command(self, **fields: object) -> NodeJoinRequest:
        """What is typed."""
        typed = {"name": "c", "listen": "10.0.0.3:7420", "token": self.token} | fields
        return msgspec.convert(typed, NodeJoinRequest)


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    """One that answers."""
    (tmp_path / "first").mkdir()
    made = FakeCluster(tmp_path / "first")
    monkeypatch.setattr(init_join, "ask_to_join", made.ask)
    return made


def files(folder: Path) -> dict[str, bytes]:
    """All that lies there, but for the lock."""
    every = (path for path in folder.rglob("*") if path.is_file() and path.name != "lock")
    return {str(path.relative_to(folder)): path.read_bytes() for path in every}


def held(data: Path) -> VolumeIdentity:
    """The identity in a folder."""
    found = read_identity(data)
    assert found is not None
    return found


def test_init(tmp_path: Path) -> None:
    """The folder is what serve makes a volume of, with certificates and settings of a node that listens."""
    data, bricks = tmp_path / "data", (tmp_path / "one", tmp_path / "two")
    report = init_join.init(ServeOptions(data, brick_paths=bricks, protection="Replica2"), INIT)
    identity, folder = held(data), ClusterDirectory(data)
    assert (identity.node, identity.made, identity.protection) == (1, False, Protection(1, 1))
    assert [(place.id, place.path) for place in identity.bricks] == [(1, str(bricks[0])), (2, str(bricks[1]))]
    assert folder.settings() == NodeSettings(
        *("a", "127.0.0.1:7420", "127.0.0.1:7420", "default", "default", "r1"), witness=False
    )
    named = certified_pem((folder.path / "node.pem").read_bytes())
    assert (named.volume, named.node) == (identity.volume, 1)
    assert os.stat(folder.path / "ca.key").st_mode & 0o777 == 0o600
    assert (report.volume, report.bricks) == (identity.volume.hex(), tuple(map(str, bricks)))
    assert not any(path.exists() for path in bricks)


def test_init_again(tmp_path: Path) -> None:
    """Before it was served: the same volume, with what is said now. It is finished where it was broken off."""
    options = ServeOptions(tmp_path / "data")
    first = init_join.init(options, INIT)
    ClusterDirectory(tmp_path / "data").path.rename(tmp_path / "elsewhere")
    second = init_join.init(options, msgspec.structs.replace(INIT, name="b"))
    third = init_join.init(options, msgspec.structs.replace(INIT, name="c"))
    assert first.volume == second.volume == third.volume
    assert ClusterDirectory(tmp_path / "data").settings().name == "c"


def test_init_over_a_volume(tmp_path: Path) -> None:
    """A volume that was served is never made anew; the refusal says how it becomes a cluster's."""
    options = ServeOptions(tmp_path / "data")
    init_join.init(options, INIT)
    folder = DataDirectory.open(tmp_path / "data")
    folder.put_identity(msgspec.structs.replace(held(tmp_path / "data"), made=True))
    folder.close()
    before = files(tmp_path / "data")
    with pytest.raises(VolumeMismatch, match="dwd token create"):
        init_join.init(options, INIT)
    assert files(tmp_path / "data") == before


def test_init_in_a_folder_with_something_else(tmp_path: Path) -> None:
    """It is no place for a volume."""
    (tmp_path / "letters").write_text("dear")
    with pytest.raises(VolumeMismatch, match="letters"):
        init_join.init(ServeOptions(tmp_path), INIT)
    assert files(tmp_path) == {"letters": b"dear"}


@pytest.mark.parametrize(
    ("fields", "says"),
    [
        ({"name": "a b"}, "node name"),
        ({"listen": "7420"}, "HOST:PORT"),
        ({"listen": "h:1", "address": "0.0.0.0:1"}, "other nodes cannot connect to"),
        ({"zone": "z/1"}, "zone"),
    ],
)
def test_what_cannot_be_a_node(tmp_path: Path, fields: dict[str, str], says: str) -> None:
    """Refused before anything is made."""
    with pytest.raises(BadConfig, match=says):
        init_join.init(ServeOptions(tmp_path / "data"), msgspec.structs.replace(INIT, **fields))
    assert not (tmp_path / "data").exists()


def test_listening_everywhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The others are told an address that they can dial: the one that is said, or this machine's own."""
    monkeypatch.setattr(init_join, "own_host", lambda: "10.1.2.3")
    anywhere = msgspec.structs.replace(INIT, listen="0.0.0.0:7420")
    assert init_join.init(ServeOptions(tmp_path / "one"), anywhere).address == "10.1.2.3:7420"
    said = msgspec.structs.replace(anywhere, address="name.example:9")
    assert init_join.init(ServeOptions(tmp_path / "two"), said).address == "name.example:9"
    assert ClusterDirectory(tmp_path / "two").settings().listen == "0.0.0.0:7420"


@pytest.mark.parametrize(
    ("choices", "level"),
    [
        (PlacementSettings(), Level.NODE),
        (PlacementSettings(availability=Availability.SINGLE), Level.NODE),
        (PlacementSettings(availability=Availability.GEO_REDUNDANT), Level.RACK),
        (PlacementSettings(Tier.HYPERSCALE), Level.RACK),
        (PlacementSettings(Tier.SMB, Availability.GLOBAL, Level.BRICK), Level.BRICK),
    ],
)
def test_who_joins_spreads_shards_as_the_cluster_does(
    tmp_path: Path, cluster: FakeCluster, choices: PlacementSettings, level: Level
) -> None:
    """At every start; a tier that the volume's protection goes before is no finding there either."""
    cluster.choices = choices
    init_join.join(tmp_path / "data", [], cluster.command())
    options = with_config(ServeOptions(tmp_path / "data"))
    assert (options.choices, options.cluster_level, options.unmet(Protection(4, 2))) == (choices, level, "")


def test_join(tmp_path: Path, cluster: FakeCluster) -> None:
    """The folder is a node of the cluster: its id, its bricks under ids of its own, its certificate, whom it knows."""
    data, bricks = tmp_path / "data", [tmp_path / "one", tmp_path / "two"]
    report = init_join.join(data, bricks, cluster.command(region="eu"))
    identity, folder = held(data), ClusterDirectory(data)
    assert identity == VolumeIdentity(VOLUME, THREE, 5, Protection(4, 2), identity.bricks, made=False)
    assert [(place.id, place.path) for place in identity.bricks] == [(3001, str(bricks[0])), (3002, str(bricks[1]))]
    assert certified_pem((folder.path / "node.pem").read_bytes()).node == THREE
    assert folder.addresses() == {NodeId(1): "h:1", THREE: "10.0.0.3:7420"}
    assert (folder.settings().region, report.id, report.volume) == ("eu", 3, VOLUME.hex())
    assert cluster.requests[0].address == "10.0.0.3:7420"


def test_join_without_bricks(tmp_path: Path, cluster: FakeCluster) -> None:
    """As many in the data folder as a volume has."""
    init_join.join(tmp_path / "data", [], cluster.command())
    assert [place.path for place in held(tmp_path / "data").bricks] == [f"bricks/{number}" for number in range(6)]


def test_join_that_is_broken_off(tmp_path: Path, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever it came to, the same command goes on with the same key, so the cluster knows it again."""
    data = tmp_path / "data"
    cluster.failures = [Unreachable("nobody answers")]
    with pytest.raises(Unreachable):
        init_join.join(data, [], cluster.command())
    with monkeypatch.context() as patch:

        def power_cut(*_: object) -> None:
            raise KeyboardInterrupt

        patch.setattr(ClusterDirectory, "adopt", power_cut)
        with pytest.raises(KeyboardInterrupt):
            init_join.join(data, [], cluster.command())
    assert init_join.join(data, [], cluster.command()).id == 3
    assert len({cluster.issuer.key_of(request.csr) for request in cluster.requests}) == 1
    assert len(cluster.requests) == 3
    with pytest.raises(NothingToDo, match="node 3"):
        init_join.join(data, [], cluster.command())
    assert len(cluster.requests) == 3


def test_join_with_data_of_another_cluster(tmp_path: Path, cluster: FakeCluster) -> None:
    """Refused, and nobody is asked; what is there stays as it is."""
    data = tmp_path / "data"
    init_join.init(ServeOptions(data), INIT)
    before = files(data)
    with pytest.raises(VolumeMismatch, match="was not modified"):
        init_join.join(data, [], cluster.command())
    assert files(data) == before
    assert cluster.requests == []


def test_join_with_a_folder_in_use(tmp_path: Path, cluster: FakeCluster) -> None:
    """A daemon's folder is not touched, and a brick of another volume is none of ours."""
    folder = DataDirectory.open(tmp_path / "data")
    with pytest.raises(DataBusy):
        init_join.join(tmp_path / "data", [], cluster.command())
    folder.close()
    (tmp_path / "brick").mkdir()
    (tmp_path / "brick" / "superblock").write_text("another")
    with pytest.raises(VolumeMismatch, match="not empty"):
        init_join.join(tmp_path / "data", [tmp_path / "brick"], cluster.command())
    with pytest.raises(BadConfig, match="listed more than once"):
        init_join.join(tmp_path / "data", [tmp_path / "one", tmp_path / "one"], cluster.command())
    assert cluster.requests == []


def test_join_with_what_is_no_token(tmp_path: Path, cluster: FakeCluster) -> None:
    """Mistyped is said at once; what the cluster says of it is passed on. Nothing is made."""
    with pytest.raises(BadToken, match="mistyped"):
        init_join.join(tmp_path / "data", [], cluster.command(token=cluster.token[:-1]))
    assert not (tmp_path / "data").exists()
    cluster.failures = [BadToken("the token was used before")]
    with pytest.raises(BadToken, match="used before"):
        init_join.join(tmp_path / "data", [], cluster.command())
    assert read_identity(tmp_path / "data") is None


def test_init_keeps_the_tier(tmp_path: Path) -> None:
    """Beside what the settings file said, and with the protection that was chosen in the place of the tier's."""
    (tmp_path / "dwd.toml").write_text("scrub_days = 3")
    init_join.init(with_config(ServeOptions(tmp_path, protection="replica2", tier=Tier.ENTERPRISE)), INIT)
    later = with_config(ServeOptions(tmp_path))
    assert later.settings() == {"tier": "enterprise", "protection": "Replica2", "scrub_days": "3"}
    assert later.unmet(held(tmp_path).protection) == ""


def test_join_as_a_witness(tmp_path: Path, cluster: FakeCluster) -> None:
    """It has no bricks, not even those that nobody named, and no key of the authority."""
    data = tmp_path / "data"
    with pytest.raises(BadConfig, match="a witness has no bricks"):
        init_join.join(data, [tmp_path / "brick"], cluster.command(witness=True))
    assert (cluster.requests, data.exists()) == ([], False)
    report = init_join.join(data, [], cluster.command(witness=True))
    assert (report.bricks, held(data).bricks) == ((), ())
    assert cluster.requests[0].witness
    assert ClusterDirectory(data).settings().witness
    assert "cluster/ca.key" not in files(data)
