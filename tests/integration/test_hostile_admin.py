"""The daemon keeps serving when its admin socket gets other users, oversized calls and malformed calls."""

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
from dwd.wire.admin.registry import COMMANDS_BY_NAME
from dwfs.config import SOCKET_NAME as MOUNT_SOCKET_NAME
from tests.integration.daemon import Daemon, dwd
from tests.properties.example_values import encoded
from tests.properties.mangling import OUTER, mutated_values

_NOBODY = 65534
_MEMORY_MIB_MAX = 60  # the daemon's permitted growth


def connect(daemon: Daemon) -> socket.socket:
    """Connect to the admin socket without sending anything."""
    connection = socket.socket(socket.AF_UNIX)
    # a socket with a timeout would not wait for a slot in the backlog
    connection.connect(str(daemon.data / SOCKET_NAME))
    connection.settimeout(10)
    return connection


@contextmanager
def assert_still_serving(daemon: Daemon) -> Iterator[None]:
    """Check afterward that the same daemon process still responds, and that its memory stayed bounded."""
    pid, before = daemon.running.pid, daemon.rss_mib()
    yield
    status = dwd("status", "--json", "--data", daemon.data)
    assert status.code == 0, status
    assert json.loads(status.out)["pid"] == pid == daemon.running.pid
    assert daemon.rss_mib() - before < _MEMORY_MIB_MAX
    assert "Traceback" not in daemon.log()


@pytest.mark.skipif(os.getuid() != 0, reason="only root can switch users")
@pytest.mark.parametrize("name", [SOCKET_NAME, MOUNT_SOCKET_NAME])
def test_other_users_cannot_connect(daemon: Daemon, name: str) -> None:
    """Only the owner can use the sockets, even if all parent directories are accessible to everyone."""
    for directory in (daemon.data, *daemon.data.parents):
        if directory.stat().st_mode & 0o005 != 0o005:
            directory.chmod(directory.stat().st_mode | 0o055)
    with assert_still_serving(daemon):
        assert _connects_as_nobody(daemon.data / name) == errno.EACCES


def _connects_as_nobody(path: Path) -> int:
    """Connect from a child process that runs as `nobody`, and return 0 or the errno."""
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


def test_an_oversized_call_closes_the_connection(daemon: Daemon) -> None:
    """A length above the limit, or any payload, closes the connection before the body is read."""
    with assert_still_serving(daemon):
        for body, payload in ((CALL_BYTES_MAX + 1, 0), ((1 << 32) - 1, 0), (10, 1), (0, (1 << 32) - 1)):
            caller = connect(daemon)
            caller.sendall(encode_header(1, body, payload))
            assert caller.recv(1) == b""
            caller.close()


@pytest.mark.long
def test_every_command_survives_corrupt_arguments_and_frames(daemon: Daemon) -> None:
    """Each call gets a reply or a closed connection."""
    rng = Random(3)
    commands = [command for command in COMMANDS_BY_NAME.values() if command.name not in {"stop", "init", "join"}]
    with assert_still_serving(daemon):
        deadline = time.monotonic() + 20
        for number in range(400):
            command = commands[number % len(commands)]
            arguments = mutated_values(rng, encoded(command.request))
            body = b"\x94\x01\x01" + _msgpack_string(command.name) + arguments
            if number % 4 == 0:
                body = rng.choice(OUTER[:6])(rng, body)[:CALL_BYTES_MAX]
            _send_and_drain(daemon, encode_header(number, len(body), 0) + body)
            assert time.monotonic() < deadline, f"after {number} calls"


def _msgpack_string(text: str) -> bytes:
    return bytes([0xA0 | len(text)]) + text.encode()


def _send_and_drain(daemon: Daemon, data: bytes) -> None:
    """Send bytes, and read until the daemon closes the connection."""
    with connect(daemon) as caller:
        try:
            caller.sendall(data)
            caller.shutdown(socket.SHUT_WR)
            while caller.recv(1 << 16):
                pass
        except ConnectionError:
            pass


@pytest.mark.long
def test_invalid_brick_paths_are_refused(daemon: Daemon, tmp_path: Path) -> None:
    """Each of these well-formed calls used to crash the daemon."""
    (tmp_path / "loop").symlink_to("loop")
    with assert_still_serving(daemon):
        for name in ("a\0b", "loop", "loop/below", "n" * 300, "a/" * 2500):
            for command, more in (("brick add", {}), ("brick replace", {"id": 1, "force": True})):
                body = msgspec.msgpack.encode([1, 1, command, {"folder": f"{tmp_path}/{name}", **more}])
                with connect(daemon) as caller:
                    caller.sendall(encode_header(1, len(body), 0) + body)
                    assert b"bad-config" in caller.recv(1 << 16), (command, name)
