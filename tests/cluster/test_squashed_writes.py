"""Buffered writes of a squashed mount whose user loses access to a file."""

import os
import time

import pytest

from dwfs.engine.flusher import FLUSH_AGE_S
from tests.cluster.remote_mounts import mount  # noqa: F401  fixture
from tests.cluster.scopes import node, scoped  # noqa: F401  fixture
from tests.mount.volume import durably

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def test_a_refused_write_does_not_discard_the_data_of_other_files(node, mount):  # noqa: F811
    for name in ("revoked", "kept"):
        durably(node.path / name, b"")
        (node.path / name).chmod(0o666)
    remote = mount(node.address, "--token", scoped(node, "--squash").token)
    with (remote.path / "revoked").open("r+b", 0) as revoked, (remote.path / "kept").open("r+b", 0) as kept:
        (node.path / "revoked").chmod(0o644)
        revoked.write(b"refused")
        deadline = time.monotonic() + FLUSH_AGE_S
        while time.monotonic() < deadline:  # only a busy mount sends both files in one request
            kept.write(b"x")
        os.fsync(kept.fileno())
        assert (node.path / "kept").read_bytes() == b"x" * kept.tell()
        with pytest.raises(PermissionError):
            os.fsync(revoked.fileno())
    assert (node.path / "revoked").read_bytes() == b""
