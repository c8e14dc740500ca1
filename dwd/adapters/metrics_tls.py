"""Mutual TLS for the pages by which a node is watched, by certificates of the cluster's own authority.

Rules: who reads shows a certificate for reading figures, which no node takes for a node's; what the node shows has the
name SERVER_NAME, for programs that know a server by its name. It is made anew each RENEW_S and when another authority
signs, and its key is never on a disk. A node without the authority's key (a witness) cannot serve so.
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

from dwd.adapters import certificates
from dwd.adapters.certificates import SERVER_NAME, Authority
from dwd.adapters.cluster_folder import ClusterFolder
from dwd.adapters.durable_files import replace_file
from dwd.model.errors import BadConfig, CorruptIdentity, NotTrusted, StoreFailed, Unreachable
from dwd.model.ids import VolumeId
from dwd.ports import WallClock

SHAKE_S_MAX: Final = 10.0
RENEW_S: Final = 30 * 86400.0
READER_DAYS: Final = 365
_READ_S_MAX: Final = 0.5
_SERVER_DAYS: Final = 90
_FILES: Final = ("ca.pem", "metrics.pem", "metrics.key")


class MetricsTls:
    """What secures the connections of one listener."""

    def __init__(self, data: Path, volume: VolumeId, clock: WallClock) -> None:
        """Raises BadConfig: this node has no certificates to give; CorruptIdentity: it cannot read them."""
        self._authority = authority_of(data, volume, clock)
        self._data = data
        self._reading = trio.CapacityLimiter(1)
        self._volume = volume
        self._clock = clock
        self._made_at = monotonic()
        self._context = self._made(self._authority)

    async def secure(self, stream: trio.SocketStream) -> trio.abc.Stream:
        """Do the handshake. What fails leaves the stream to be closed.

        Raises:
            Unreachable, NotTrusted: of who asks.
            BadConfig, CorruptIdentity: see authority_of().
        """
        await self._renew()
        secured = trio.SSLStream(stream, self._context, server_side=True, https_compatible=True)
        try:
            with trio.fail_after(SHAKE_S_MAX):
                await secured.do_handshake()
        except (trio.BrokenResourceError, trio.TooSlowError) as error:
            raise Unreachable("whoever asks shows no certificate of this cluster, or speaks no TLS 1.3") from error
        if not certificates.may_read_metrics(secured.getpeercert(binary_form=True), self._volume):
            raise NotTrusted("the certificate is not one for reading figures: `dwd metrics certificate` makes them")
        return secured

    async def _renew(self) -> None:
        """While the disk hangs, the authority is the one that was read last."""
        authority = self._authority
        with trio.move_on_after(_READ_S_MAX):
            read = partial(authority_of, self._data, self._volume, self._clock)
            authority = await trio.to_thread.run_sync(read, limiter=self._reading, abandon_on_cancel=True)
        if authority != self._authority or monotonic() - self._made_at > RENEW_S:
            self._context, self._authority, self._made_at = self._made(authority), authority, monotonic()

    def _made(self, authority: Authority) -> ssl.SSLContext:
        certificate, key = certificates.issue_metrics(
            authority, self._volume, self._clock.now_ns(), _SERVER_DAYS, server_name=SERVER_NAME
        )
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=authority.certificate.decode("ascii"))
        context.num_tickets = 0  # nobody resumes
        with _in_memory(certificate + key) as path:
            context.load_cert_chain(path)
        return context


def authority_of(data: Path, volume: VolumeId, clock: WallClock) -> Authority:
    """The cluster's authority, with its key.

    Raises:
        BadConfig: the node is none of a cluster, or a witness.
        CorruptIdentity: its files cannot be read.
    """
    folder = ClusterFolder(data)
    if not folder.exists:
        raise BadConfig(f"{data} is no node of a cluster, and has no certificates: `dwd token create` makes it one")
    issuer = folder.issuer(volume, clock)
    if not issuer.ca_key:
        raise BadConfig(f"{data} is a witness, which issues no certificates: ask another node")
    return Authority(issuer.ca, issuer.ca_key)


def write_reader(data: Path, volume: VolumeId, clock: WallClock, folder: Path) -> list[Path]:
    """Write what whoever reads figures needs: the authority's certificate, one of its own, and its key.

    Raises:
        BadConfig, CorruptIdentity: see authority_of().
        StoreFailed: it cannot be written.
    """
    authority = authority_of(data, volume, clock)
    certificate, key = certificates.issue_metrics(authority, volume, clock.now_ns(), READER_DAYS, server_name=None)
    paths = [folder / name for name in _FILES]
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path, content in zip(paths, (authority.certificate, certificate, key), strict=True):
            replace_file(path, content)
    except OSError as error:
        raise StoreFailed(f"{folder}: {error.strerror}; name a folder that can be written") from error
    return paths


@contextmanager
def _in_memory(content: bytes) -> Iterator[str]:
    """A path for a library that wants one."""
    fd = os.memfd_create("dwfs", os.MFD_CLOEXEC)
    try:
        if os.write(fd, content) != len(content):
            raise CorruptIdentity("there is no memory for a key")
        yield f"/proc/self/fd/{fd}"
    finally:
        os.close(fd)
