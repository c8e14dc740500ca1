"""The admin socket under rude callers: strangers, crowds, calls that are too long, nonsense; the daemon serves on."""

import errno
import json
import os
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

import msgspec
import pytest

from dwd.codec.frame import encode_header
from dwd.wire.admin.protocol import CALL_BYTES_MAX, SOCKET_NAME
from dwd.wire.admin.registry import VERBS
from dwfs.config import SOCKET_NAME as MOUNT_SOCKET_NAME
from tests.integration.daemon import Daemon, dwd
from tests.properties.mangling import OUTER, other_values
from tests.properties.valid import encoded

_NOBODY = 65534
_MEMORY_MIB_MAX = 60  # that a daemon may grow by meanwhile


def connect(daemon: Daemon) -> socket.socket:
    """A caller that says nothing yet."""
    made = socket.socket(socket.AF_UNIX)
    made.connect(str(daemon.data / SOCKET_NAME))  # a socket with a timeout would not wait for a place in the queue
    made.settimeout(10)
    return made


@contextmanager
def served_meanwhile(daemon: Daemon) -> Iterator[None]:
    """Afterwards it answers, as the same process, and has not grown."""
    pid, before = daemon.running.pid, daemon.rss_mib()
    yield
    status = dwd("status", "--json", "--data", daemon.data)
    assert status.code == 0, status
    assert json.loads(status.out)["pid"] == pid == daemon.running.pid
    assert daemon.rss_mib() - before < _MEMORY_MIB_MAX
    assert "Traceback" not in daemon.log()


@pytest.mark.skipif(os.getuid() != 0, reason="only root can be somebody else")
@pytest.mark.parametrize("name", [SOCKET_NAME, MOUNT_SOCKET_NAME])
def test_strangers_do_not_get_in(daemon: Daemon, name: str) -> None:
    """The sockets are the owner's alone, even if every folder above lets everybody pass."""
    for folder in (daemon.data, *daemon.data.parents):
        if folder.stat().st_mode & 0o005 != 0o005:
            folder.chmod(folder.stat().st_mode | 0o055)
    with served_meanwhile(daemon):
        assert _connects_as_nobody(daemon.data / name) == errno.EACCES


def _connects_as_nobody(path: Path) -> int:
    """0, or the errno; in a process of its own, which is somebody else."""
    pid = os.fork()
    if pid:
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    number = 255
    try:
        os.setgroups([])
        os.setgid(_NOBODY)
        os.setuid(_NOBODY)
        number = socket.socket(socket.AF_UNIX).connect_ex(str(path))
    finally:
        os._exit(number)


def test_calls_that_are_too_long(daemon: Daemon) -> None:
    """A length over the bound ends the connection before a byte of it is taken; so does any payload."""
    with served_meanwhile(daemon):
        for body, payload in ((CALL_BYTES_MAX + 1, 0), ((1 << 32) - 1, 0), (10, 1), (0, (1 << 32) - 1)):
            caller = connect(daemon)
            caller.sendall(encode_header(1, body, payload))
            assert caller.recv(1) == b""
            caller.close()


def test_nonsense_in_every_verb(daemon: Daemon) -> None:
    """Spoilt arguments of every verb, and spoilt frames: an answer, or the end of the connection."""
    draw = Random(3)
    verbs = [verb for verb in VERBS.values() if verb.name not in {"stop", "init", "join"}]
    with served_meanwhile(daemon):
        until = time.monotonic() + 20
        for number in range(400):
            verb = verbs[number % len(verbs)]
            arguments = other_values(draw, encoded(verb.request))
            body = b"\x94\x01\x01" + _text(verb.name) + arguments
            if number % 4 == 0:
                body = draw.choice(OUTER[:6])(draw, body)[:CALL_BYTES_MAX]
            _say(daemon, encode_header(number, len(body), 0) + body)
            assert time.monotonic() < until, f"after {number} calls"


def _text(word: str) -> bytes:
    return bytes([0xA0 | len(word)]) + word.encode()


def _say(daemon: Daemon, words: bytes) -> None:
    """Say it, and take what comes until there is an answer, or the end."""
    with connect(daemon) as caller:
        try:
            caller.sendall(words)
            caller.shutdown(socket.SHUT_WR)
            while caller.recv(1 << 16):
                pass
        except ConnectionError:
            pass


def test_folders_that_cannot_be(daemon: Daemon, tmp_path: Path) -> None:
    """Well-formed calls, of which each ended the daemon."""
    (tmp_path / "loop").symlink_to("loop")
    with served_meanwhile(daemon):
        for name in ("a\0b", "loop", "loop/below", "n" * 300, "a/" * 2500):
            for verb, more in (("brick add", {}), ("brick replace", {"id": 1, "force": True})):
                body = msgspec.msgpack.encode([1, 1, verb, {"folder": f"{tmp_path}/{name}", **more}])
                with connect(daemon) as caller:
                    caller.sendall(encode_header(1, len(body), 0) + body)
                    assert b"bad-config" in caller.recv(1 << 16), (verb, name)
