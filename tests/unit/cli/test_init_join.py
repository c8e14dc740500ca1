"""`dwd init` and `dwd join` create a node's data directory, and never damage existing data."""

import os
from pathlib import Path

import msgspec
import pytest

from dwd.cli import init_join
from dwd.codec.join_token import JoinToken, encode_token
from dwd.codec.node_settings import NodeSettings
from dwd.codec.volume_identity import VolumeIdentity
from dwd.daemon.config import ServeOptions, with_config
from dwd.model.errors import BadConfig, BadToken, DataBusy, NothingToDo, Unreachable, VolumeMismatch
from dwd.model.ids import NodeId, VolumeId
from dwd.model.protection import Protection
from dwd.model.tiers import Availability, PlacementSettings, Tier
from dwd.model.topology import Level
from dwd.system.host.data_dir import DataDirectory, read_identity
from dwd.system.host.wall_clock import SystemClock
from dwd.system.pki.certificates import certified_pem
from dwd.system.pki.cluster_dir import ClusterDirectory
from dwd.wire.admin.cluster import InitRequest, NodeJoinRequest
from dwd.wire.peer_messages import JoinAccepted, JoinRequest

VOLUME = VolumeId(b"v" * 16)
THREE = NodeId(3)
INIT = InitRequest(name="a", listen="127.0.0.1:7420", rack="r1")
FIRST = NodeSettings("first", "h:1", "h:1", "default", "default", "default", witness=False)


class FakeCluster:
    """A fake cluster with a real certificate authority. It admits any node that has its secret."""

    def __init__(self, directory: Path) -> None:
        first = ClusterDirectory(directory)
        first.begin(VOLUME, NodeId(1), FIRST, SystemClock())
        self.issuer = first.issuer(VOLUME, SystemClock())
        self.token = encode_token(JoinToken(VOLUME, self.issuer.fingerprint, b"s" * 32, ("h:1",)))
        self.requests: list[JoinRequest] = []
        self.failures: list[Exception] = []
        self.choices = PlacementSettings()

    def request(self, token: JoinToken, request: JoinRequest) -> JoinAccepted:
        """Handle a join request in place of the network call."""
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
        """Return a join command, with `fields` overriding the defaults."""
        values = {"name": "c", "listen": "10.0.0.3:7420", "token": self.token} | fields
        return msgspec.convert(values, NodeJoinRequest)


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    """A fake cluster that handles join requests."""
    (tmp_path / "first").mkdir()
    made = FakeCluster(tmp_path / "first")
    monkeypatch.setattr(init_join, "request_join", made.request)
    return made


def files(directory: Path) -> dict[str, bytes]:
    """Return the contents of all files under a directory, except the lock."""
    paths = (path for path in directory.rglob("*") if path.is_file() and path.name != "lock")
    return {str(path.relative_to(directory)): path.read_bytes() for path in paths}


def identity_of(data: Path) -> VolumeIdentity:
    """Read the identity in a data directory."""
    found = read_identity(data)
    assert found is not None
    return found


def test_init_writes_the_identity_certificates_and_node_settings(tmp_path: Path) -> None:
    """`dwd serve` later creates the volume from this data directory."""
    data, bricks = tmp_path / "data", (tmp_path / "one", tmp_path / "two")
    report = init_join.init(ServeOptions(data, brick_paths=bricks, protection="Replica2"), INIT)
    identity, cluster_dir = identity_of(data), ClusterDirectory(data)
    assert (identity.node, identity.made, identity.protection) == (1, False, Protection(1, 1))
    assert [(location.id, location.path) for location in identity.bricks] == [(1, str(bricks[0])), (2, str(bricks[1]))]
    assert cluster_dir.settings() == NodeSettings(
        *("a", "127.0.0.1:7420", "127.0.0.1:7420", "default", "default", "r1"), witness=False
    )
    certificate = certified_pem((cluster_dir.path / "node.pem").read_bytes())
    assert (certificate.volume, certificate.node) == (identity.volume, 1)
    assert os.stat(cluster_dir.path / "ca.key").st_mode & 0o777 == 0o600
    assert (report.volume, report.bricks) == (identity.volume.hex(), tuple(map(str, bricks)))
    assert not any(path.exists() for path in bricks)


def test_init_can_be_repeated_before_the_first_serve(tmp_path: Path) -> None:
    """It keeps the volume id, applies the new settings, and completes an interrupted init."""
    options = ServeOptions(tmp_path / "data")
    first = init_join.init(options, INIT)
    ClusterDirectory(tmp_path / "data").path.rename(tmp_path / "elsewhere")
    second = init_join.init(options, msgspec.structs.replace(INIT, name="b"))
    third = init_join.init(options, msgspec.structs.replace(INIT, name="c"))
    assert first.volume == second.volume == third.volume
    assert ClusterDirectory(tmp_path / "data").settings().name == "c"


def test_init_refuses_an_existing_volume(tmp_path: Path) -> None:
    """The error explains how to turn the volume into a cluster."""
    options = ServeOptions(tmp_path / "data")
    init_join.init(options, INIT)
    data_dir = DataDirectory.open(tmp_path / "data")
    data_dir.put_identity(msgspec.structs.replace(identity_of(tmp_path / "data"), made=True))
    data_dir.close()
    before = files(tmp_path / "data")
    with pytest.raises(VolumeMismatch, match="dwd token create"):
        init_join.init(options, INIT)
    assert files(tmp_path / "data") == before


def test_init_refuses_a_directory_with_unrelated_files(tmp_path: Path) -> None:
    (tmp_path / "letters").write_text("dear")
    with pytest.raises(VolumeMismatch, match="letters"):
        init_join.init(ServeOptions(tmp_path), INIT)
    assert files(tmp_path) == {"letters": b"dear"}


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"name": "a b"}, "node name"),
        ({"listen": "7420"}, "HOST:PORT"),
        ({"listen": "h:1", "address": "0.0.0.0:1"}, "other nodes cannot connect to"),
        ({"zone": "z/1"}, "zone"),
    ],
)
def test_invalid_node_settings_are_refused_before_anything_is_created(
    tmp_path: Path, fields: dict[str, str], message: str
) -> None:
    with pytest.raises(BadConfig, match=message):
        init_join.init(ServeOptions(tmp_path / "data"), msgspec.structs.replace(INIT, **fields))
    assert not (tmp_path / "data").exists()


def test_a_wildcard_listener_advertises_a_routable_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It advertises the configured address, or else this machine's own."""
    monkeypatch.setattr(init_join, "own_host", lambda: "10.1.2.3")
    wildcard = msgspec.structs.replace(INIT, listen="0.0.0.0:7420")
    assert init_join.init(ServeOptions(tmp_path / "one"), wildcard).address == "10.1.2.3:7420"
    explicit = msgspec.structs.replace(wildcard, address="name.example:9")
    assert init_join.init(ServeOptions(tmp_path / "two"), explicit).address == "name.example:9"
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
def test_a_joining_node_adopts_the_placement_settings_of_the_cluster(
    tmp_path: Path, cluster: FakeCluster, choices: PlacementSettings, level: Level
) -> None:
    """They apply at every start. A tier that the volume's protection overrides is not a finding there either."""
    cluster.choices = choices
    init_join.join(tmp_path / "data", [], cluster.command())
    options = with_config(ServeOptions(tmp_path / "data"))
    assert (options.choices, options.cluster_level, options.unmet(Protection(4, 2))) == (choices, level, "")


def test_join_writes_the_node_id_bricks_certificate_and_peer_addresses(tmp_path: Path, cluster: FakeCluster) -> None:
    """Brick ids come from the node's own range."""
    data, bricks = tmp_path / "data", [tmp_path / "one", tmp_path / "two"]
    report = init_join.join(data, bricks, cluster.command(region="eu"))
    identity, cluster_dir = identity_of(data), ClusterDirectory(data)
    assert identity == VolumeIdentity(VOLUME, THREE, 5, Protection(4, 2), identity.bricks, made=False)
    assert [(location.id, location.path) for location in identity.bricks] == [
        (3001, str(bricks[0])),
        (3002, str(bricks[1])),
    ]
    assert certified_pem((cluster_dir.path / "node.pem").read_bytes()).node == THREE
    assert cluster_dir.addresses() == {NodeId(1): "h:1", THREE: "10.0.0.3:7420"}
    assert (cluster_dir.settings().region, report.id, report.volume) == ("eu", 3, VOLUME.hex())
    assert cluster.requests[0].address == "10.0.0.3:7420"


def test_join_without_bricks_creates_the_default_bricks(tmp_path: Path, cluster: FakeCluster) -> None:
    """It creates as many in the data directory as a new volume has."""
    init_join.join(tmp_path / "data", [], cluster.command())
    bricks = identity_of(tmp_path / "data").bricks
    assert len(bricks) == 6
    assert all(location.path == f"bricks/{location.id}" for location in bricks)


def test_an_interrupted_join_resumes_with_the_same_key(
    tmp_path: Path, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cluster therefore recognizes the node, wherever the earlier attempt stopped."""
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


def test_join_refuses_data_of_another_cluster(tmp_path: Path, cluster: FakeCluster) -> None:
    """No request is sent, and the data is unchanged."""
    data = tmp_path / "data"
    init_join.init(ServeOptions(data), INIT)
    before = files(data)
    with pytest.raises(VolumeMismatch, match="was not modified"):
        init_join.join(data, [], cluster.command())
    assert files(data) == before
    assert cluster.requests == []


def test_join_refuses_a_busy_data_directory_and_unusable_bricks(tmp_path: Path, cluster: FakeCluster) -> None:
    """A running daemon's directory, another volume's brick and a duplicate brick are all refused."""
    data_dir = DataDirectory.open(tmp_path / "data")
    with pytest.raises(DataBusy):
        init_join.join(tmp_path / "data", [], cluster.command())
    data_dir.close()
    (tmp_path / "brick").mkdir()
    (tmp_path / "brick" / "superblock").write_text("another")
    with pytest.raises(VolumeMismatch, match="not empty"):
        init_join.join(tmp_path / "data", [tmp_path / "brick"], cluster.command())
    with pytest.raises(BadConfig, match="listed more than once"):
        init_join.join(tmp_path / "data", [tmp_path / "one", tmp_path / "one"], cluster.command())
    assert cluster.requests == []


def test_join_with_a_bad_token_creates_no_identity(tmp_path: Path, cluster: FakeCluster) -> None:
    """A mistyped token is detected locally, and the cluster's refusal of a token is passed on."""
    with pytest.raises(BadToken, match="mistyped"):
        init_join.join(tmp_path / "data", [], cluster.command(token=cluster.token[:-1]))
    assert not (tmp_path / "data").exists()
    cluster.failures = [BadToken("the token was used before")]
    with pytest.raises(BadToken, match="used before"):
        init_join.join(tmp_path / "data", [], cluster.command())
    assert read_identity(tmp_path / "data") is None


def test_init_keeps_the_tier(tmp_path: Path) -> None:
    """The tier is added to the existing settings, and an explicit protection overrides that of the tier."""
    (tmp_path / "dwd.toml").write_text("scrub_days = 3")
    init_join.init(with_config(ServeOptions(tmp_path, protection="replica2", tier=Tier.ENTERPRISE)), INIT)
    later = with_config(ServeOptions(tmp_path))
    assert later.settings() == {"tier": "enterprise", "protection": "Replica2", "scrub_days": "3"}
    assert later.unmet(identity_of(tmp_path).protection) == ""


def test_a_witness_joins_without_bricks_or_the_ca_key(tmp_path: Path, cluster: FakeCluster) -> None:
    """It does not even get the default bricks."""
    data = tmp_path / "data"
    with pytest.raises(BadConfig, match="a witness has no bricks"):
        init_join.join(data, [tmp_path / "brick"], cluster.command(witness=True))
    assert (cluster.requests, data.exists()) == ([], False)
    report = init_join.join(data, [], cluster.command(witness=True))
    assert (report.bricks, identity_of(data).bricks) == ((), ())
    assert cluster.requests[0].witness
    assert ClusterDirectory(data).settings().witness
    assert "cluster/ca.key" not in files(data)
