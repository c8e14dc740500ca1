"""Mutual TLS for a node's monitoring endpoints, using the cluster's certificate authority (CA).

Clients present a metrics certificate, which is never accepted as a node certificate. The server certificate has the DNS
name SERVER_NAME, for clients that verify host names. It is reissued every RENEW_S seconds and whenever the signing CA
changes, and its key is never written to disk. A witness has no CA key and so cannot serve these endpoints over TLS.
"""

import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Final

import trio

from dwd.model.errors import BadConfig, CorruptIdentity, NotTrusted, StoreFailed, Unreachable
from dwd.model.ids import VolumeId
from dwd.model.units import NS_PER_S
from dwd.ports import WallClock
from dwd.system.host.durable_files import replace_file
from dwd.system.pki import certificates
from dwd.system.pki.certificates import SERVER_NAME, CertificateAuthority
from dwd.system.pki.cluster_dir import ClusterDirectory

SHAKE_S_MAX: Final = 10.0
RENEW_S: Final = 30 * 86400.0
READER_DAYS: Final = 365
_READ_S_MAX: Final = 0.5
_SERVER_DAYS: Final = 90
_FILES: Final = ("ca.pem", "metrics.pem", "metrics.key")


class MetricsTls:
    """The TLS server side of one monitoring listener."""

    def __init__(self, data: Path, volume: VolumeId, clock: WallClock) -> None:
        """Issue the first server certificate.

        Raises:
            BadConfig: this node cannot issue certificates.
            CorruptIdentity: the CA files cannot be read.
        """
        self._authority = authority_of(data, volume, clock)
        self._data = data
        self._reading = trio.CapacityLimiter(1)
        self._volume = volume
        self._clock = clock
        self._issued_at = monotonic()
        self._context = self._new_context(self._authority)

    async def secure(self, stream: trio.SocketStream) -> trio.abc.Stream:
        """Perform the TLS handshake. On failure, the caller must close the stream.

        Raises:
            Unreachable, NotTrusted: the client failed the handshake or is not authorized.
            BadConfig, CorruptIdentity: see authority_of().
        """
        await self._renew()
        secured = trio.SSLStream(stream, self._context, server_side=True, https_compatible=True)
        try:
            with trio.fail_after(SHAKE_S_MAX):
                await secured.do_handshake()
        except (trio.BrokenResourceError, trio.TooSlowError) as error:
            raise Unreachable(
                "the client presented no certificate from this cluster, or does not support TLS 1.3"
            ) from error
        if not certificates.may_read_metrics(secured.getpeercert(binary_form=True), self._volume):
            raise NotTrusted(
                "the certificate does not grant access to metrics; create one with `dwd metrics certificate`"
            )
        return secured

    async def _renew(self) -> None:
        """Reissue the server certificate if it is due. If the disk hangs, use the last CA that was read."""
        authority = self._authority
        with trio.move_on_after(_READ_S_MAX):
            read = partial(authority_of, self._data, self._volume, self._clock)
            authority = await trio.to_thread.run_sync(read, limiter=self._reading, abandon_on_cancel=True)
        has_clock_moved = abs(self._clock.now_ns() - self._dated_ns) > RENEW_S * NS_PER_S
        if authority != self._authority or monotonic() - self._issued_at > RENEW_S or has_clock_moved:
            self._context, self._authority, self._issued_at = self._new_context(authority), authority, monotonic()

    def _new_context(self, authority: CertificateAuthority) -> ssl.SSLContext:
        self._dated_ns: int = self._clock.now_ns()
        certificate, key = certificates.issue_metrics(
            authority, self._volume, self._dated_ns, _SERVER_DAYS, server_name=SERVER_NAME
        )
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=authority.certificate.decode("ascii"))
        context.num_tickets = 0  # sessions are never resumed
        with _in_memory(certificate + key) as path:
            context.load_cert_chain(path)
        return context


def authority_of(data: Path, volume: VolumeId, clock: WallClock) -> CertificateAuthority:
    """Return the cluster's signing CA, including its key.

    Raises:
        BadConfig: the node does not belong to a cluster, or is a witness.
        CorruptIdentity: the CA files cannot be read.
    """
    cluster_dir = ClusterDirectory(data)
    if not cluster_dir.exists:
        raise BadConfig(f"{data} is not a cluster node and has no certificates; run `dwd token create` to make it one")
    issuer = cluster_dir.issuer(volume, clock)
    if not issuer.ca_key:
        raise BadConfig(f"{data} is a witness and cannot issue certificates; use another node")
    return CertificateAuthority(issuer.ca, issuer.ca_key)


def write_reader(data: Path, volume: VolumeId, clock: WallClock, directory: Path) -> list[Path]:
    """Write the CA certificate, client certificate and key for a metrics client; return their paths.

    Raises:
        BadConfig, CorruptIdentity: see authority_of().
        StoreFailed: the files cannot be written.
    """
    authority = authority_of(data, volume, clock)
    certificate, key = certificates.issue_metrics(authority, volume, clock.now_ns(), READER_DAYS, server_name=None)
    paths = [directory / name for name in _FILES]
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path, content in zip(paths, (authority.certificate, certificate, key), strict=True):
            replace_file(path, content)
    except OSError as error:
        raise StoreFailed(f"{directory}: {error.strerror}; specify a writable directory") from error
    return paths


@contextmanager
def _in_memory(content: bytes) -> Iterator[str]:
    """Yield the path of an in-memory file with this content, for a library that requires a path."""
    fd = os.memfd_create("dwfs", os.MFD_CLOEXEC)
    try:
        if os.write(fd, content) != len(content):
            raise CorruptIdentity("not enough memory to hold the TLS key")
        yield f"/proc/self/fd/{fd}"
    finally:
        os.close(fd)
