"""The certificate with which a mount or gateway opens data connections."""

import binascii
import hashlib
import math
from collections.abc import Awaitable, Callable
from typing import Final, Protocol, Self

import attrs
import trio

from dwd.model.cluster_version import BASELINE, DATA_CERTIFICATES
from dwd.model.errors import BadRequest, Unreachable
from dwd.system.native._native import TlsContext
from dwd.system.runtime.background import Attempt
from dwd.wire.messages import DataCertificate, GetDataCertificate, Reply, Request
from dwfs.client.replies import expect

_RENEWAL_INTERVAL_S: Final = 10.0
_RENEWAL_S_MAX: Final = 3.0  # reads wait for it, and have another path


@attrs.frozen
class DataIdentity:
    """A certificate, ready for use."""

    context: TlsContext
    holder: bytes  # the SHA-256 of the certificate (DER)

    @classmethod
    def from_pem(cls, authorities: bytes, certificate: bytes, key: bytes) -> Self:
        """Load what a node has issued. Raises BadRequest."""
        try:
            context = TlsContext(authorities, certificate, key)
            return cls(context, hashlib.sha256(binascii.a2b_base64(certificate.split(b"-----")[2])).digest())
        except ValueError as error:
            raise BadRequest(f"the node has issued an unusable certificate: {error}") from error


class IdentitySource(Protocol):
    """The holder of the latest certificate."""

    identity: DataIdentity | None

    async def renew(self) -> None:
        """Replace `identity`. Raises DwError."""


@attrs.define
class LocalIdentitySource:
    """The `IdentitySource` of a mount or gateway that has a daemon on its host."""

    _call: Callable[[Request], Awaitable[Reply]]
    identity: DataIdentity | None = None

    async def renew(self) -> None:
        """Ask the daemon, which issues nothing unless it belongs to a cluster. Raises DwError."""
        issued = expect(await self._call(GetDataCertificate()), DataCertificate)
        self.identity = (
            DataIdentity.from_pem(issued.authorities, issued.certificate, issued.key) if issued.key else None
        )


class DataIdentities:
    """Obtains a certificate when one is first needed, and another after it has been refused."""

    def __init__(self, source: IdentitySource) -> None:
        self.version = BASELINE  # of the cluster
        self._source = source
        self._refused: DataIdentity | None = None
        self._renewed_at = -math.inf
        self._renewing = trio.Lock()

    async def current(self) -> DataIdentity | None:
        """Return the latest certificate, or None if there is none, as on a standalone daemon or an old cluster."""
        if self.version < DATA_CERTIFICATES:
            return None
        if self._is_renewal_due():
            async with self._renewing:
                if self._is_renewal_due():
                    await self._renew()
        return self._source.identity

    def invalidate(self) -> None:
        """Report that TLS has failed with the latest certificate. Any thread may call this."""
        self._refused = self._source.identity

    def _is_renewal_due(self) -> bool:
        identity = self._source.identity
        is_wanted = identity is None or identity is self._refused
        return is_wanted and trio.current_time() - self._renewed_at >= _RENEWAL_INTERVAL_S

    async def _renew(self) -> None:
        with Attempt("data-certificate"):
            with trio.move_on_after(_RENEWAL_S_MAX) as timeout:
                await self._source.renew()
            if timeout.cancelled_caught:
                raise Unreachable(f"no node has issued a certificate within {_RENEWAL_S_MAX:.0f} s")
        self._renewed_at = trio.current_time()
