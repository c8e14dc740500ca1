"""Which authorities count, as files: each change, what is left of one that was broken off, and files that are none."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from dwd.codec.node_settings import NodeSettings
from dwd.host.durable_files import replace_file
from dwd.model.errors import BadRequest, CorruptIdentity, StoreFailed
from dwd.model.ids import NodeId, VolumeId
from dwd.model.protection import Protection
from dwd.security.pki import ca_files, certificates
from dwd.security.pki.ca_files import CaFiles
from dwd.security.pki.certificates import CertificateAuthority
from dwd.security.pki.cluster_dir import ClusterDirectory
from dwd.wire.peer_messages import JoinAccepted

VOLUME, OTHER = VolumeId(b"v" * 16), VolumeId(b"o" * 16)
ONE, TWO = NodeId(1), NodeId(2)
SETTINGS = NodeSettings("a", "0.0.0.0:7420", "10.0.0.1:7420", "default", "default", "default", witness=False)


class Clock:
    """The time."""

    def now_ns(self) -> int:
        return time.time_ns()


class Scene:
    """The folder of a first node, and an authority that is to come."""

    def __init__(self, tmp_path: Path) -> None:
        self.folder = ClusterDirectory(tmp_path / "1")
        self.folder.begin(VOLUME, ONE, SETTINGS, Clock())
        self.files = self.folder.authorities
        self.old = self.files.signing()
        self.new = certificates.make_authority(VOLUME, time.time_ns())

    def names(self, *every: CertificateAuthority) -> tuple[bytes, ...]:
        """Their fingerprints."""
        return tuple(certificates.fingerprint(one.certificate) for one in every)


@pytest.fixture
def scene(tmp_path: Path) -> Scene:
    """As it begins."""
    return Scene(tmp_path)


def test_the_whole_way(scene: Scene) -> None:
    """What stands where after each change; certificates are issued by the first, whose key is always here."""
    files, old, new = scene.files, *scene.names(scene.old, scene.new)
    issuer = scene.folder.issuer(VOLUME, Clock())
    assert files.standing(current=True) == files.standing(current=False).__class__((old,), old, (old,), current=True)
    files.offer(scene.new)
    assert files.standing(current=True).holds == (old, new)
    files.trust([scene.old.certificate, scene.new.certificate])
    assert files.standing(current=True).trusted == (old, new)
    files.sign_with(scene.new.certificate)
    after = files.standing(current=True)
    assert (after.trusted, after.shows, set(after.holds)) == ((new, old), old, {new})
    issuer.reload()
    assert issuer.ca == scene.new.certificate
    scene.folder.renew(issuer.issue(ONE, scene.folder.new_request()))
    assert files.standing(current=True).shows == new
    assert scene.folder.credentials().node == ONE
    files.trust_only(scene.new.certificate)
    final = files.standing(current=False)
    assert (final.trusted, final.shows, final.holds, final.current) == ((new,), new, (new,), False)
    assert sorted(path.name for path in scene.folder.path.iterdir()) == [
        *("addresses", "ca.key", "ca.pem", "node", "node.key", "node.pem"),
    ]
    assert not any(b"PRIVATE" in (scene.folder.path / name).read_bytes() for name in ("ca.pem", "node.pem"))
    assert {path.stat().st_mode & 0o777 for path in scene.folder.path.iterdir()} == {0o600}


@contextmanager
def power_lost_before(change: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The n-th file is not replaced any more."""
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
def test_signing_that_was_broken_off(scene: Scene, monkeypatch: pytest.MonkeyPatch, change: int) -> None:
    """Between key and certificate: the node can still be started, issues nothing that others doubt, and goes on."""
    scene.files.offer(scene.new)
    scene.files.trust([scene.old.certificate, scene.new.certificate])
    with power_lost_before(change, monkeypatch), pytest.raises(StoreFailed):
        scene.files.sign_with(scene.new.certificate)
    assert scene.folder.credentials().node == ONE
    left = scene.folder.issuer(VOLUME, Clock())
    assert left.ca == scene.old.certificate
    assert left.ca_key == (scene.old.key if change == 1 else b"")
    assert scene.files.find(scene.new.certificate) == scene.new
    scene.files.sign_with(scene.new.certificate)
    assert scene.folder.issuer(VOLUME, Clock()).ca_key == scene.new.key


def test_who_has_not_got_the_key_does_not_sign(scene: Scene) -> None:
    """It says so, and is as it was."""
    scene.files.trust([scene.old.certificate, scene.new.certificate])
    with pytest.raises(CorruptIdentity, match="the key of the new certificate authority is missing"):
        scene.files.sign_with(scene.new.certificate)
    assert scene.files.signing() == scene.old


def test_a_witness_has_no_key_of_any(scene: Scene, tmp_path: Path) -> None:
    """It takes the new one all the same."""
    folder = ClusterDirectory(tmp_path / "2")
    made = scene.folder.issuer(VOLUME, Clock()).issue(TWO, folder.joining_request())
    accepted = JoinAccepted(TWO, VOLUME, 7, Protection(4, 2), made, scene.old.certificate, b"", ())
    folder.adopt(accepted, SETTINGS)
    files = folder.authorities
    files.trust([scene.old.certificate, scene.new.certificate])
    files.sign_with(scene.new.certificate)
    assert files.standing(current=True).holds == ()
    assert files.standing(current=True).trusted == scene.names(scene.new, scene.old)


@pytest.mark.parametrize("name", ["ca.pem", "ca.key", "next.pem", "node.pem"])
def test_a_file_that_cannot_be_read_is_named(scene: Scene, name: str) -> None:
    """Nothing is guessed."""
    scene.files.offer(scene.new)
    (scene.folder.path / name).write_bytes(b"-----BEGIN nothing")
    with pytest.raises(CorruptIdentity, match=name):
        CaFiles(scene.folder.path).standing(current=True)


def test_what_is_no_authority(scene: Scene) -> None:
    """A certificate that may not sign, a key of another, an authority of another volume, any bytes."""
    node = (scene.folder.path / "node.pem").read_bytes(), (scene.folder.path / "node.key").read_bytes()
    certificates.check_authority(scene.new, VOLUME)
    for wrong in (
        CertificateAuthority(*node),
        CertificateAuthority(scene.new.certificate, scene.old.key),
        certificates.make_authority(OTHER, time.time_ns()),
        CertificateAuthority(b"certificate", b"key"),
        CertificateAuthority(scene.new.certificate, b""),
    ):
        with pytest.raises(BadRequest):
            certificates.check_authority(wrong, VOLUME)
