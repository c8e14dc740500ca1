"""The ground under a commit on this machine: a round trip, a sync, and a commit of three that does nothing else.

All of it is blocking calls of bare Python: no log, no state, no loop.
"""

import multiprocessing
import os
import select
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from typing import Final

_MESSAGE: Final = bytes(256)  # about one create; one record of TLS, so one recv()
_PAGE_BYTES: Final = 4096
_FORKING: Final = multiprocessing.get_context("fork")


def round_trips(credentials: Path, rounds: int) -> list[float]:
    """Of a message over TLS 1.3 between two processes, with the certificate of a node; seconds."""
    with _answering(credentials, lambda: None) as line:
        return _timed(lambda: _ask(line), rounds)


def syncs(folder: Path, rounds: int) -> list[float]:
    """Of one page behind the other in a file that has its size, each made durable; seconds."""
    with _log(folder / "syncs", rounds) as keep:
        return _timed(keep, rounds)


def commits(credentials: Path, folder: Path, rounds: int) -> list[float]:
    """A client asks a leader, which tells two followers, syncs, and answers when one of them has synced; seconds."""
    with ExitStack() as stack:
        own, *others = (stack.enter_context(_log(folder / f"log-{node}", rounds)) for node in range(3))
        followers = [stack.enter_context(_answering(credentials, keep)) for keep in others]
        client, served = (stack.enter_context(end) for end in socket.socketpair())
        stack.enter_context(_forked(lambda: _lead(served, followers, own)))
        return _timed(lambda: _ask(client), rounds)


def _lead(client: socket.socket, followers: list[ssl.SSLSocket], keep: Callable[[], None]) -> None:
    reached = dict.fromkeys(followers, 0)
    for index in count(1):
        message = client.recv(len(_MESSAGE))
        for follower in followers:
            follower.sendall(message)
        keep()
        while max(reached.values()) < index:
            for follower in select.select(followers, [], [])[0]:
                follower.recv(len(_MESSAGE))
                reached[follower] += 1
        client.sendall(message)


def _ask(line: socket.socket) -> None:
    line.sendall(_MESSAGE)
    if len(line.recv(len(_MESSAGE))) != len(_MESSAGE):
        raise SystemExit("bench_cluster: a process of the bare commit has ended")


@contextmanager
def _answering(credentials: Path, before_answer: Callable[[], None]) -> Iterator[ssl.SSLSocket]:
    """A line to a process that gives back what it gets."""
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(credentials / "node.pem", credentials / "node.key")
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname, client.verify_mode = False, ssl.CERT_NONE

    def answer() -> None:
        accepted, _ = listener.accept()
        accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with server.wrap_socket(accepted, server_side=True) as line:
            while message := line.recv(len(_MESSAGE)):
                before_answer()
                line.sendall(message)

    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as lines, _forked(answer):
        line = lines.enter_context(client.wrap_socket(socket.create_connection(listener.getsockname())))
        line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        yield line


@contextmanager
def _log(path: Path, pages: int) -> Iterator[Callable[[], None]]:
    """What makes one page after the other durable."""
    page, places = os.urandom(_PAGE_BYTES), count(0, _PAGE_BYTES)
    with path.open("xb", buffering=0) as file:
        file.write(bytes(pages * _PAGE_BYTES))
        os.fsync(file.fileno())

        def keep() -> None:
            os.pwrite(file.fileno(), page, next(places))
            os.fdatasync(file.fileno())

        yield keep
    path.unlink()


@contextmanager
def _forked(work: Callable[[], None]) -> Iterator[None]:
    process = _FORKING.Process(target=work, daemon=True)
    process.start()
    try:
        yield
    finally:
        process.kill()
        process.join()


def _timed(action: Callable[[], None], rounds: int) -> list[float]:
    figures: list[float] = []
    for _ in range(rounds):
        begun = time.perf_counter()
        action()
        figures.append(time.perf_counter() - begun)
    return figures
