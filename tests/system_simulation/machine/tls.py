"""The `ssl` module without encryption. Both sides send their certificates, and check the issuer and the dates.

OpenSSL cannot be used, because it reads real descriptors, the real clock and its own random numbers.
"""

import functools
import socket
import ssl
import struct
import time
from collections.abc import Callable
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import Encoding

from tests.system_simulation.machine.sockets import Socket

_RECORD = struct.Struct(">BH")
_HANDSHAKE = 22


@functools.cache
def _certificates(pem: bytes) -> list[bytes]:
    return [certificate.public_bytes(Encoding.DER) for certificate in x509.load_pem_x509_certificates(pem)]


@functools.cache
def _validity(der: bytes, authority: bytes) -> tuple[float, float] | None:
    chain = x509.load_der_x509_certificate(der), x509.load_der_x509_certificate(authority)
    try:
        chain[0].verify_directly_issued_by(chain[1])
    except (ValueError, InvalidSignature):
        return None
    return (
        max(certificate.not_valid_before_utc.timestamp() for certificate in chain),
        min(certificate.not_valid_after_utc.timestamp() for certificate in chain),
    )


def _failure(kind: type[ssl.SSLError], reason: str) -> ssl.SSLError:
    error = kind(1, reason)
    error.reason = error.verify_message = reason
    return error


class Context:
    def __init__(self, protocol: int) -> None:
        self.protocol = protocol
        self.verify_mode = ssl.CERT_REQUIRED if protocol is ssl.PROTOCOL_TLS_CLIENT else ssl.CERT_NONE
        self.sni_callback: Callable[..., int | None] | None = None
        self.certificate, self._authorities = b"", []

    def load_verify_locations(self, cafile: Path | None = None, cadata: str = "") -> None:
        self._authorities += _certificates(cadata.encode() if cafile is None else Path(cafile).read_bytes())

    def load_cert_chain(self, certificate: Path, _key: Path | None = None) -> None:
        self.load_certificate(Path(certificate).read_bytes())

    def load_certificate(self, pem: bytes) -> None:
        self.certificate = _certificates(pem)[0]

    def objection(self, der: bytes) -> str:
        """Return the alert with which a peer's certificate is refused, if any."""
        if self.verify_mode == ssl.CERT_NONE or (not der and self.verify_mode == ssl.CERT_OPTIONAL):
            return ""
        periods = [period for authority in self._authorities if der and (period := _validity(der, authority))]
        if not periods:
            return "TLSV1_ALERT_UNKNOWN_CA"
        return "" if any(start <= time.time() <= end for start, end in periods) else "SSLV3_ALERT_CERTIFICATE_EXPIRED"

    def wrap_socket(
        self,
        plain: Socket,
        server_side: bool = False,
        do_handshake_on_connect: bool = True,
        server_hostname: str | None = None,
    ) -> "SecureSocket":
        secured = SecureSocket(plain, self, server_hostname or "", server_side=server_side)
        if do_handshake_on_connect:
            secured.do_handshake()
        return secured


class SecureSocket(Socket):
    def __init__(self, plain: Socket, context: Context, name: str, *, server_side: bool) -> None:
        super().__init__(fileno=plain.detach())
        self.settimeout(plain.gettimeout())
        self.context, self.server_side, self._name = context, server_side, name
        self._has_greeted = False
        self._peer_certificate = b""

    def getpeercert(self, binary_form: bool) -> bytes | None:
        return self._peer_certificate or None

    def pending(self) -> int:
        return 0

    def do_handshake(self) -> None:
        if not self._has_greeted:
            self._greet()
            self._has_greeted = True
        self._peer_certificate = self._receive_record()
        if objection := self.context.objection(self._peer_certificate):
            self._refuse(objection)
        if not self.server_side:  # as in TLS 1.3, the client hears of a refusal only when it next reads
            self._send_record(self.context.certificate)

    def _greet(self) -> None:
        if not self.server_side:
            self._send_record(self._name.encode())
            return
        name = self._receive_record().decode()
        if self.context.sni_callback is not None and self.context.sni_callback(self, name, self.context):
            self._refuse("TLSV1_UNRECOGNIZED_NAME")
        self._send_record(self.context.certificate)

    def _refuse(self, alert: str) -> None:
        self.endpoint.peer.alert = alert
        self.shutdown(socket.SHUT_WR)
        raise _failure(ssl.SSLCertVerificationError, alert)

    def _send_record(self, data: bytes) -> None:
        self.sendall(_RECORD.pack(_HANDSHAKE, len(data)) + data)

    def _receive_record(self) -> bytes:
        """A record is sent in one piece, and so arrives in one."""
        if not (header := self.recv(_RECORD.size)):
            raise _failure(ssl.SSLEOFError, "UNEXPECTED_EOF_WHILE_READING")
        kind, length = _RECORD.unpack(header)
        if kind != _HANDSHAKE:
            raise _failure(ssl.SSLError, "WRONG_VERSION_NUMBER")
        return self.recv(length) if length else b""

    def _reading(self, read: Callable[..., int | bytes], *arguments: object):
        try:
            result = read(self, *arguments)
        except BlockingIOError:
            raise _failure(ssl.SSLWantReadError, "WANT_READ") from None
        except ConnectionResetError:
            if not self.endpoint.alert:
                raise
            result = 0
        if not result and self.endpoint.alert:
            raise _failure(ssl.SSLError, self.endpoint.alert)
        return result

    def recv(self, length: int) -> bytes:
        return self._reading(Socket.recv, length)

    def recv_into(self, buffer: memoryview) -> int:
        return self._reading(Socket.recv_into, buffer)

    def send(self, data: bytes | memoryview) -> int:
        try:
            return super().send(data)
        except BlockingIOError:
            raise _failure(ssl.SSLWantWriteError, "WANT_WRITE") from None


def install() -> None:
    ssl.SSLContext, ssl.SSLSocket = Context, SecureSocket
