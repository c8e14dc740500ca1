"""One process is one mount, but for tests."""

import pytest

from dwfs.client.fd_poller import REQUESTS
from dwfs.fuse import errno_map


@pytest.fixture(autouse=True)
def own_askers(monkeypatch: pytest.MonkeyPatch) -> None:
    """A handler that a test makes must not stand for the real one of its name afterwards, nor its pace."""
    monkeypatch.setattr(errno_map, "_ASKERS", dict(errno_map._ASKERS))
    monkeypatch.setattr(REQUESTS, "plain_s", 0.0)
