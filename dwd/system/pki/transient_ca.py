"""A certificate authority that exists only in this process, for the owner of a volume in PostgreSQL.

It need not survive, because a client-only mount enrolls again when TLS fails.
"""

import os
from pathlib import Path

from dwd.model.cluster import FIRST_NODE
from dwd.model.ids import VolumeId
from dwd.ports import WallClock
from dwd.system.pki import certificates
from dwd.system.pki.credentials import Credentials


class TransientCa:
    """The authority and the server's credentials."""

    def __init__(self, volume: VolumeId, clock: WallClock) -> None:
        self._volume, self._clock = volume, clock
        self._authority, self._key = certificates.make_authority(volume, clock.now_ns()), certificates.make_key()
        self._certificate = _in_memory(self._issue())
        self.credentials = Credentials(
            _in_memory(self._authority.certificate), self._certificate, _in_memory(self._key), run=b"", histories=None
        )

    def renew(self) -> None:
        """Replace the server's certificate if that is due."""
        if self.credentials.is_renewal_due(self._clock.now_ns()):
            self._certificate.write_bytes(self._issue())
            self.credentials.reload()

    def issue_mount(self, access_key: str, csr: bytes) -> bytes:
        """Issue a mount certificate. Raises BadRequest."""
        return certificates.issue_mount(self._authority, csr, self._volume, access_key, self._clock.now_ns())

    def _issue(self) -> bytes:
        request = certificates.make_request(self._key)
        return certificates.issue(self._authority, request, self._volume, FIRST_NODE, self._clock.now_ns())


def _in_memory(content: bytes) -> Path:
    path = Path(f"/proc/self/fd/{os.memfd_create('dwd-tls')}")
    path.write_bytes(content)
    return path
