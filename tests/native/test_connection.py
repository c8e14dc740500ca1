"""Native TLS connections: transfers, certificates, deadlines and closing."""

import errno
import math
import random
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from dwd.model.units import KIB, MIB
from dwd.system.native._native import Connection, TlsContext
from dwd.system.net.group_sockets import PREAMBLE
from dwd.system.pki.certificates import certified, issue_metrics, make_authority, make_key
from dwd.system.pki.credentials import joining_context
from tests.harness.data_connections import AUTHORITY, VOLUME, accept, connected, node_context

_REJECTED = f"Errno {errno.EKEYREJECTED}"


def test_bytes_arrive_with_any_sizes_of_parts_and_reads() -> None:
    rng = random.Random(1)
    sizes = (0, 1, 24, 16 * KIB - 1, 16 * KIB, 16 * KIB + 1, 240 * KIB, MIB + 7)
    with ThreadPoolExecutor(1) as pool, connected() as (client, server):
        for count in range(12):
            parts = [rng.randbytes(size) for size in rng.choices(sizes, k=count)]
            sending = pool.submit(client.send, parts, math.inf)
            first = server.receive(rng.randint(0, sum(map(len, parts))), math.inf)
            rest = bytearray(sum(map(len, parts)) - len(first))
            server.receive_into(rest, math.inf)
            sending.result()
            assert first + rest == b"".join(parts)
            assert server.is_quiet()
        assert [certified(end.peer_certificate()).node for end in (client, server)] == [1, 2]
    assert client.traffic() == server.traffic()[::-1] != (0, 0)


@pytest.mark.parametrize("side", ["client", "server"])
def test_foreign_and_expired_certificates_are_refused(side: str) -> None:
    foreign = node_context(is_server=side == "server", issuer=make_authority(VOLUME, time.time_ns()))
    for context in (foreign, node_context(is_server=side == "server", issued_ns=10**18)):
        with pytest.raises(OSError, match=_REJECTED), connected(**{side: context}):
            pass


def test_a_refused_client_learns_the_cause_even_if_its_send_fails() -> None:
    expired = node_context(is_server=False, issued_ns=10**18)
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        pool.submit(accept, listener, node_context(is_server=True))
        client = Connection.dial(expired, "127.0.0.1", listener.getsockname()[1], math.inf)
        with pytest.raises(OSError, match=_REJECTED):
            client.send([bytes(MIB)] * 256, math.inf)


def test_only_a_node_passes_as_a_server() -> None:
    certificate, key = issue_metrics(AUTHORITY, VOLUME, time.time_ns(), 1, server_name="metrics")
    context = TlsContext(AUTHORITY.certificate, certificate, key, is_server=True)
    with pytest.raises(OSError, match=_REJECTED), connected(server=context):
        pass


def test_a_client_needs_a_certificate() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        accepting = pool.submit(accept, listener, node_context(is_server=True))
        plain = socket.create_connection(listener.getsockname())
        plain.sendall(bytes(PREAMBLE.size))
        with joining_context(None).wrap_socket(plain) as secured:
            assert secured.cipher() == ("TLS_AES_128_GCM_SHA256", "TLSv1.3", 128)
            with pytest.raises((ssl.SSLError, ConnectionError)):
                secured.recv(1)
        with pytest.raises(OSError, match=_REJECTED):
            accepting.result()


def test_unusable_pem_is_refused() -> None:
    pem, key = AUTHORITY.certificate, AUTHORITY.key
    for arguments in ((b"", pem, key), (pem, b"text", key), (pem, pem, b""), (pem, pem, make_key())):
        with pytest.raises(ValueError, match="cannot be used"):
            TlsContext(*arguments)


def test_every_wait_ends_at_its_deadline() -> None:
    with connected() as (client, _), pytest.raises(TimeoutError):
        client.receive(1, time.monotonic() + 0.03)
    with connected() as (client, _), pytest.raises(TimeoutError):
        client.send([bytes(MIB)] * 256, time.monotonic() + 0.03)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(TimeoutError):
        Connection.dial(node_context(is_server=False), "127.0.0.1", silent.getsockname()[1], time.monotonic() + 0.03)


def test_another_thread_closes_a_waiting_connection() -> None:
    with ThreadPoolExecutor(1) as pool, connected() as (client, server):
        receiving = pool.submit(server.receive, 1, math.inf)
        while server.is_quiet():
            time.sleep(0.001)
        with pytest.raises(RuntimeError, match="another thread"):
            server.send([b"x"], math.inf)
        server.close()
        assert isinstance(receiving.exception(), ConnectionError)
        with pytest.raises(ConnectionError):
            client.send([bytes(MIB)] * 256, math.inf)
        assert not client.is_quiet()
