"""DATA/cluster: atomic creation, persistence of its contents, and errors for damaged files."""

import os
import stat
from functools import partial
from pathlib import Path

import pytest

from dwd.codec.node_settings import NodeSettings
from dwd.model.errors import CorruptIdentity, NotPermitted, StoreFailed
from dwd.model.ids import NodeId
from dwd.system.host.data_dir import read_identity
from dwd.system.pki import certificates
from dwd.system.pki.cluster_dir import ClusterDirectory
from tests.unit.system.pki.joining import ONE, SETTINGS, TWO, VOLUME, Clock, accepted


@pytest.fixture
def first(tmp_path: Path) -> ClusterDirectory:
    """The cluster directory of a first node."""
    made = ClusterDirectory(tmp_path / "1")
    made.begin(VOLUME, ONE, SETTINGS, Clock())
    return made


def test_the_first_node_has_credentials_settings_and_its_address(first: ClusterDirectory) -> None:
    """Only the owner may read the files."""
    credentials = first.credentials(run=b"", histories=None)
    assert (credentials.volume, credentials.node) == (VOLUME, ONE)
    assert first.settings() == SETTINGS
    assert first.addresses() == {ONE: "10.0.0.1:7420"}
    assert first.issuer(VOLUME, Clock()).fingerprint == certificates.fingerprint(credentials.authority)
    assert {stat.S_IMODE(file.stat().st_mode) for file in first.path.iterdir()} == {0o600}
    assert stat.S_IMODE(first.path.stat().st_mode) == 0o700


def test_the_cluster_directory_is_not_an_unexpected_file(first: ClusterDirectory) -> None:
    """It may exist in the data directory before the volume does."""
    assert read_identity(first.path.parent) is None


def test_a_joining_node_keeps_its_key_across_attempts(first: ClusterDirectory, tmp_path: Path) -> None:
    """The directory does not exist until the join is accepted."""
    second = ClusterDirectory(tmp_path / "2")
    csr = second.joining_request()
    assert certificates.key_of(ClusterDirectory(tmp_path / "2").joining_request()) == certificates.key_of(csr)
    assert not second.exists
    second.adopt(accepted(first, csr), SETTINGS)
    assert second.exists
    assert second.credentials(run=b"", histories=None).node == TWO
    assert second.addresses() == {ONE: "10.0.0.1:7420", TWO: "10.0.0.2:7420"}
    third = ClusterDirectory(tmp_path / "3")
    made = second.issuer(VOLUME, Clock()).issue(NodeId(3), third.joining_request())
    assert certificates.certified_pem(made).node == 3


def test_a_witness_cannot_issue_certificates(first: ClusterDirectory, tmp_path: Path) -> None:
    """It has no CA key, and the error advises using another node."""
    witness = ClusterDirectory(tmp_path / "2")
    csr = witness.joining_request()
    witness.adopt(accepted(first, csr, witness=True), SETTINGS)
    assert not (witness.path / "ca.key").exists()
    issuer = witness.issuer(VOLUME, Clock())
    assert (issuer.ca, issuer.ca_key) == (first.issuer(VOLUME, Clock()).ca, b"")
    with pytest.raises(NotPermitted, match="use another node"):
        issuer.issue(NodeId(3), csr)


def test_addresses_and_settings_are_replaced(first: ClusterDirectory) -> None:
    """Unchanged content is not written again."""
    first.put_addresses({TWO: "b:2", ONE: "a:1"})
    assert first.addresses() == {ONE: "a:1", TWO: "b:2"}
    before = (first.path / "addresses").stat().st_ino
    first.put_addresses({ONE: "a:1", TWO: "b:2"})
    assert (first.path / "addresses").stat().st_ino == before
    other = NodeSettings("b", "h:1", "h:1", "eu", "z", "r", witness=True)
    first.put_settings(other)
    assert first.settings() == other


def test_a_crash_during_creation_leaves_no_cluster_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The partial directory is ignored and does not block the next attempt."""
    cluster_dir = ClusterDirectory(tmp_path / "1")

    def fail(source: object, target: object) -> None:
        raise OSError(5, "Input/output error")

    with monkeypatch.context() as broken:
        broken.setattr(os, "rename", fail)
        with pytest.raises(StoreFailed, match="Input/output error"):
            cluster_dir.begin(VOLUME, ONE, SETTINGS, Clock())
    assert not cluster_dir.exists
    cluster_dir.begin(VOLUME, ONE, SETTINGS, Clock())
    assert cluster_dir.credentials(run=b"", histories=None).node == ONE


@pytest.mark.parametrize("name", ["ca.pem", "node.pem", "node.key", "node", "addresses"])
def test_a_damaged_file_is_named_in_the_error(first: ClusterDirectory, name: str) -> None:
    """A truncated, empty or missing file gives an error with a remedy instead of a traceback."""
    intact = (first.path / name).read_bytes()
    for content in (intact[: len(intact) // 2], b"", None):
        if content is None:
            (first.path / name).unlink()
        else:
            (first.path / name).write_bytes(content)
        read = {"node": first.settings, "addresses": first.addresses}.get(
            name, partial(first.credentials, run=b"", histories=None)
        )
        with pytest.raises(CorruptIdentity, match=r"/cluster.*restore"):
            read()


def test_a_mismatched_certificate_and_key_are_detected(first: ClusterDirectory) -> None:
    """This happens if the directory is assembled from two backups."""
    (first.path / "node.key").write_bytes(certificates.make_key())
    with pytest.raises(CorruptIdentity, match="restore"):
        first.credentials(run=b"", histories=None)
