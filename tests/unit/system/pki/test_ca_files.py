"""The CA files: each step of a rotation, interrupted steps, and invalid files."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from dwd.codec.node_settings import NodeSettings
from dwd.model.errors import BadRequest, CorruptIdentity, StoreFailed
from dwd.model.ids import NodeId, VolumeId
from dwd.model.protection import Protection
from dwd.system.host.durable_files import replace_file
from dwd.system.pki import ca_files, certificates
from dwd.system.pki.ca_files import CaFiles
from dwd.system.pki.certificates import CertificateAuthority
from dwd.system.pki.cluster_dir import ClusterDirectory
from dwd.wire.peer_messages import JoinAccepted

VOLUME, OTHER = VolumeId(b"v" * 16), VolumeId(b"o" * 16)
ONE, TWO = NodeId(1), NodeId(2)
SETTINGS = NodeSettings("a", "0.0.0.0:7420", "10.0.0.1:7420", "default", "default", "default", witness=False)


class Clock:
    """The system clock."""

    def now_ns(self) -> int:
        return time.time_ns()


class RotationSetup:
    """The cluster directory of a first node, and a new CA to rotate to."""

    def __init__(self, tmp_path: Path) -> None:
        self.cluster_dir = ClusterDirectory(tmp_path / "1")
        self.cluster_dir.begin(VOLUME, ONE, SETTINGS, Clock())
        self.files = self.cluster_dir.authorities
        self.old = self.files.signing()
        self.new = certificates.make_authority(VOLUME, time.time_ns())

    def names(self, *authorities: CertificateAuthority) -> tuple[bytes, ...]:
        """Return the fingerprints of the given CAs."""
        return tuple(certificates.fingerprint(authority.certificate) for authority in authorities)


@pytest.fixture
def rotation(tmp_path: Path) -> RotationSetup:
    """The state before the rotation starts."""
    return RotationSetup(tmp_path)


def test_a_full_ca_rotation_updates_the_files_at_each_step(rotation: RotationSetup) -> None:
    """Certificates are issued by the first trusted CA, whose key is always present."""
    files, old, new = rotation.files, *rotation.names(rotation.old, rotation.new)
    issuer = rotation.cluster_dir.issuer(VOLUME, Clock())
    assert files.status(current=True) == files.status(current=False).__class__((old,), old, (old,), current=True)
    files.offer(rotation.new)
    assert files.status(current=True).holds == (old, new)
    files.trust([rotation.old.certificate, rotation.new.certificate])
    assert files.status(current=True).trusted == (old, new)
    files.sign_with(rotation.new.certificate)
    after = files.status(current=True)
    assert (after.trusted, after.shows, set(after.holds)) == ((new, old), old, {new})
    issuer.reload()
    assert issuer.ca == rotation.new.certificate
    rotation.cluster_dir.renew(issuer.issue(ONE, rotation.cluster_dir.new_request()))
    assert files.status(current=True).shows == new
    assert rotation.cluster_dir.credentials(run=b"", histories=None).node == ONE
    files.trust_only(rotation.new.certificate)
    final = files.status(current=False)
    assert (final.trusted, final.shows, final.holds, final.current) == ((new,), new, (new,), False)
    assert sorted(path.name for path in rotation.cluster_dir.path.iterdir()) == [
        *("addresses", "ca.key", "ca.pem", "node", "node.key", "node.pem"),
    ]
    assert not any(b"PRIVATE" in (rotation.cluster_dir.path / name).read_bytes() for name in ("ca.pem", "node.pem"))
    assert {path.stat().st_mode & 0o777 for path in rotation.cluster_dir.path.iterdir()} == {0o600}


@contextmanager
def power_lost_before(change: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Simulate a power loss just before the `change`-th file replacement."""
    left = [change]

    def replace_or_die(path: Path, content: bytes) -> None:
        left[0] -= 1
        if left[0] == 0:
            raise OSError(5, "the power goes")
        replace_file(path, content)

    with monkeypatch.context() as broken:
        broken.setattr(ca_files, "replace_file", replace_or_die)
        yield


@pytest.mark.parametrize("change", [1, 2])
def test_an_interrupted_switch_of_the_signing_ca_can_be_resumed(
    rotation: RotationSetup, monkeypatch: pytest.MonkeyPatch, change: int
) -> None:
    """After a crash between key and certificate, the node still starts and issues no untrusted certificate."""
    rotation.files.offer(rotation.new)
    rotation.files.trust([rotation.old.certificate, rotation.new.certificate])
    with power_lost_before(change, monkeypatch), pytest.raises(StoreFailed):
        rotation.files.sign_with(rotation.new.certificate)
    assert rotation.cluster_dir.credentials(run=b"", histories=None).node == ONE
    issuer = rotation.cluster_dir.issuer(VOLUME, Clock())
    assert issuer.ca == rotation.old.certificate
    assert issuer.ca_key == (rotation.old.key if change == 1 else b"")
    assert rotation.files.find(rotation.new.certificate) == rotation.new
    rotation.files.sign_with(rotation.new.certificate)
    assert rotation.cluster_dir.issuer(VOLUME, Clock()).ca_key == rotation.new.key


def test_signing_with_a_ca_requires_its_key(rotation: RotationSetup) -> None:
    """The error names the cause, and nothing changes."""
    rotation.files.trust([rotation.old.certificate, rotation.new.certificate])
    with pytest.raises(CorruptIdentity, match="the key of the new certificate authority is missing"):
        rotation.files.sign_with(rotation.new.certificate)
    assert rotation.files.signing() == rotation.old


def test_a_witness_rotates_the_ca_without_holding_any_key(rotation: RotationSetup, tmp_path: Path) -> None:
    cluster_dir = ClusterDirectory(tmp_path / "2")
    made = rotation.cluster_dir.issuer(VOLUME, Clock()).issue(TWO, cluster_dir.joining_request())
    accepted = JoinAccepted(TWO, VOLUME, 7, Protection(4, 2), made, rotation.old.certificate, b"", ())
    cluster_dir.adopt(accepted, SETTINGS)
    files = cluster_dir.authorities
    files.trust([rotation.old.certificate, rotation.new.certificate])
    files.sign_with(rotation.new.certificate)
    assert files.status(current=True).holds == ()
    assert files.status(current=True).trusted == rotation.names(rotation.new, rotation.old)


@pytest.mark.parametrize("name", ["ca.pem", "ca.key", "next.pem", "node.pem"])
def test_an_unreadable_file_is_named_in_the_error(rotation: RotationSetup, name: str) -> None:
    rotation.files.offer(rotation.new)
    (rotation.cluster_dir.path / name).write_bytes(b"-----BEGIN nothing")
    with pytest.raises(CorruptIdentity, match=name):
        CaFiles(rotation.cluster_dir.path).status(current=True)


def test_an_invalid_ca_is_refused(rotation: RotationSetup) -> None:
    """Covers a non-CA certificate, a mismatched or missing key, another volume's CA, and arbitrary bytes."""
    node = (rotation.cluster_dir.path / "node.pem").read_bytes(), (rotation.cluster_dir.path / "node.key").read_bytes()
    certificates.check_authority(rotation.new, VOLUME)
    for wrong in (
        CertificateAuthority(*node),
        CertificateAuthority(rotation.new.certificate, rotation.old.key),
        certificates.make_authority(OTHER, time.time_ns()),
        CertificateAuthority(b"certificate", b"key"),
        CertificateAuthority(rotation.new.certificate, b""),
    ):
        with pytest.raises(BadRequest):
            certificates.check_authority(wrong, VOLUME)
