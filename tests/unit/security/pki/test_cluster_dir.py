"""DATA/cluster: it appears whole, keeps what it was given, and says what is wrong with it."""

import os
import stat
import time
from pathlib import Path

import pytest

from dwd.codec.node_settings import NodeSettings
from dwd.host.data_dir import read_identity
from dwd.model.errors import CorruptIdentity, NotPermitted, StoreFailed
from dwd.model.ids import NodeId, VolumeId
from dwd.model.protection import Protection
from dwd.security.pki import certificates
from dwd.security.pki.cluster_dir import ClusterDirectory
from dwd.wire.peer_messages import JoinAccepted

VOLUME = VolumeId(b"v" * 16)
ONE, TWO = NodeId(1), NodeId(2)
SETTINGS = NodeSettings("a", "0.0.0.0:7420", "10.0.0.1:7420", "default", "default", "default", witness=False)


class Clock:
    """The time, or a later one."""

    def __init__(self, days: int = 0) -> None:
        self._later = days * 86_400 * 1_000_000_000

    def now_ns(self) -> int:
        return time.time_ns() + self._later


@pytest.fixture
def first(tmp_path: Path) -> ClusterDirectory:
    """The folder of a first node."""
    made = ClusterDirectory(tmp_path / "1")
    made.begin(VOLUME, ONE, SETTINGS, Clock())
    return made


def accepted(first: ClusterDirectory, csr: bytes, *, witness: bool = False) -> JoinAccepted:
    """What a node that joins is given."""
    issuer = first.issuer(VOLUME, Clock())
    addresses = ((ONE, "10.0.0.1:7420"), (TWO, "10.0.0.2:7420"))
    key = b"" if witness else issuer.ca_key
    return JoinAccepted(TWO, VOLUME, 7, Protection(4, 2), issuer.issue(TWO, csr), issuer.ca, key, addresses)


def test_the_first_node_has_all(first: ClusterDirectory) -> None:
    """Certificates, settings, its own address; nobody but the owner may read any of it."""
    credentials = first.credentials()
    assert (credentials.volume, credentials.node) == (VOLUME, ONE)
    assert first.settings() == SETTINGS
    assert first.addresses() == {ONE: "10.0.0.1:7420"}
    assert first.issuer(VOLUME, Clock()).fingerprint == certificates.fingerprint(credentials.authority)
    assert {stat.S_IMODE(file.stat().st_mode) for file in first.path.iterdir()} == {0o600}
    assert stat.S_IMODE(first.path.stat().st_mode) == 0o700


def test_a_data_folder_with_it_holds_no_strangers(first: ClusterDirectory) -> None:
    """It may be there before the volume is."""
    assert read_identity(first.path.parent) is None


def test_a_node_that_joins_keeps_its_key(first: ClusterDirectory, tmp_path: Path) -> None:
    """However often it asks; the folder is not there before it is accepted."""
    second = ClusterDirectory(tmp_path / "2")
    csr = second.joining_request()
    assert certificates.key_of(ClusterDirectory(tmp_path / "2").joining_request()) == certificates.key_of(csr)
    assert not second.exists
    second.adopt(accepted(first, csr), SETTINGS)
    assert second.exists
    assert second.credentials().node == TWO
    assert second.addresses() == {ONE: "10.0.0.1:7420", TWO: "10.0.0.2:7420"}
    third = ClusterDirectory(tmp_path / "3")
    made = second.issuer(VOLUME, Clock()).issue(NodeId(3), third.joining_request())
    assert certificates.certified_pem(made).node == 3


def test_a_witness_issues_nothing(first: ClusterDirectory, tmp_path: Path) -> None:
    """It has no key of the authority, and says so."""
    witness = ClusterDirectory(tmp_path / "2")
    csr = witness.joining_request()
    witness.adopt(accepted(first, csr, witness=True), SETTINGS)
    assert not (witness.path / "ca.key").exists()
    issuer = witness.issuer(VOLUME, Clock())
    assert (issuer.ca, issuer.ca_key) == (first.issuer(VOLUME, Clock()).ca, b"")
    with pytest.raises(NotPermitted, match="use another node"):
        issuer.issue(NodeId(3), csr)


def test_addresses_and_settings_are_replaced(first: ClusterDirectory) -> None:
    """What is the same is not written again."""
    first.put_addresses({TWO: "b:2", ONE: "a:1"})
    assert first.addresses() == {ONE: "a:1", TWO: "b:2"}
    before = (first.path / "addresses").stat().st_ino
    first.put_addresses({ONE: "a:1", TWO: "b:2"})
    assert (first.path / "addresses").stat().st_ino == before
    other = NodeSettings("b", "h:1", "h:1", "eu", "z", "r", witness=True)
    first.put_settings(other)
    assert first.settings() == other


def test_a_crash_while_it_is_made_leaves_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Half a folder is not taken for one, and does not stand in the way."""
    folder = ClusterDirectory(tmp_path / "1")

    def fail(source: object, target: object) -> None:
        raise OSError(5, "Input/output error")

    with monkeypatch.context() as broken:
        broken.setattr(os, "rename", fail)
        with pytest.raises(StoreFailed, match="Input/output error"):
            folder.begin(VOLUME, ONE, SETTINGS, Clock())
    assert not folder.exists
    folder.begin(VOLUME, ONE, SETTINGS, Clock())
    assert folder.credentials().node == ONE


@pytest.mark.parametrize("name", ["ca.pem", "node.pem", "node.key", "node", "addresses"])
def test_a_damaged_file_is_named(first: ClusterDirectory, name: str) -> None:
    """Cut, emptied or gone: which, and what to do, not a traceback."""
    whole = (first.path / name).read_bytes()
    for content in (whole[: len(whole) // 2], b"", None):
        if content is None:
            (first.path / name).unlink()
        else:
            (first.path / name).write_bytes(content)
        reading = {"node": first.settings, "addresses": first.addresses}.get(name, first.credentials)
        with pytest.raises(CorruptIdentity, match=r"/cluster.*restore"):
            reading()


def test_a_certificate_and_a_key_that_do_not_belong_together_are_found(first: ClusterDirectory) -> None:
    """A folder that was put together from two backups."""
    (first.path / "node.key").write_bytes(certificates.make_key())
    with pytest.raises(CorruptIdentity, match="restore"):
        first.credentials()
