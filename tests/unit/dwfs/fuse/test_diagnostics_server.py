"""A mount answers who may ask, and nobody waits for ever for one that does not."""

import os
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Thread
from typing import Final, cast

import attrs
import msgspec
import pytest
import trio
import trio.testing

from dwd.codec.frame import encode_header
from dwd.host.mountinfo import MountPoint
from dwd.model.errors import NotPermitted, Unreachable
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.units import MIB
from dwd.wire.admin.protocol import Progress, encode_answer
from dwd.wire.messages import Found, Lookup
from dwfs.cache.coherence import Coherence
from dwfs.cache.dirty import WriteBuffer
from dwfs.cache.leases import Leases
from dwfs.cache.names import NameCache
from dwfs.cli import diagnostics_client
from dwfs.cli.diagnostics_client import MountQueryFailed, UnresponsiveMount, ask_daemon, ask_mount, evidence_of, located
from dwfs.client.client import Client
from dwfs.diagnostics.reports import MountDiagnostics, SlowOperation, TimeInterval, address_of
from dwfs.engine.handles import Handles
from dwfs.engine.metrics import Traffic
from dwfs.engine.metrics_push import Reporter
from dwfs.fuse.diagnostics_server import DiagnosticsServer
from dwfs.fuse.interrupts import Interrupter
from dwfs.mounts import NotMounted

_DEVICE: Final = f"test-{os.getpid()}"
_MOUNT: Final = MountPoint(_DEVICE, Path("/m"), "fuse.dwfs", "/data", user=os.getuid())


@attrs.define
class Daemon:
    """The client's side of one that knows no names."""

    daemon: int = 0
    waiting: int = 0
    connections: int = 1
    asked: list[Lookup] = attrs.Factory(list)

    async def call(self, request: Lookup) -> Found:
        """No such file, or no answer."""
        self.asked.append(request)
        await trio.lowlevel.checkpoint()
        if request.name == b"unknown":
            raise Unreachable("away")
        return Found(None)


@pytest.fixture(name="daemon")
async def serve(tmp_path: Path, nursery: trio.Nursery) -> Daemon:
    """A mount that answers, and has a directory in its cache."""
    daemon, names, handles = Daemon(), NameCache(), Handles()
    client = cast("Client", daemon)
    names.put(ROOT, b"known", InodeNumber(7), 1)
    interrupter = Interrupter((), handles, lambda _, __: False, lambda _: None, lambda _: (), lambda: 0)
    reporter = Reporter(client, WriteBuffer(), Traffic())
    server = DiagnosticsServer(
        os.fsencode(tmp_path), client, names, Coherence(Leases(lambda: 0.0)), reporter, interrupter
    )
    nursery.start_soon(server.run, _DEVICE)
    await trio.testing.wait_all_tasks_blocked()
    return daemon


async def look(*path: bytes, mount: MountPoint = _MOUNT) -> MountDiagnostics | UnresponsiveMount:
    """As `dwfs why-slow` asks."""
    return await trio.to_thread.run_sync(ask_mount, mount, path)


async def test_a_path_is_followed_as_far_as_it_is_known(daemon: Daemon) -> None:
    """By what the mount remembers, and then by what the daemon says."""
    found = await look(b"known")
    assert isinstance(found, MountDiagnostics)
    assert (found.pid, found.number, daemon.asked) == (os.getpid(), 7, [])
    for name in (b"none", b"unknown"):
        found = await look(b"known", name)
        assert isinstance(found, MountDiagnostics)
        assert found.number == 0
    assert daemon.asked == [Lookup(InodeNumber(7), b"none"), Lookup(InodeNumber(7), b"unknown")]
    assert evidence_of(found, 10.0).since == found.clock - 10.0  # without a daemon nothing is known of its delays


async def test_what_is_no_question_gets_no_answer(daemon: Daemon) -> None:
    """Also not if it is nested so deep that no decoder can follow; the mount serves on."""
    for question in (b"", b"\x81\xa2\xff\xfe\x90", b"\x92\x90" + b"\x91" * 60_000):
        with trio.socket.socket(trio.socket.AF_UNIX) as asks:
            await asks.connect(address_of(_DEVICE))
            await asks.send(question)
            asks.shutdown(trio.socket.SHUT_WR)
            assert await asks.recv(1) == b"", question[:8]
    assert isinstance(await look(), MountDiagnostics)
    assert not daemon.asked


def test_a_path_is_located_without_a_look_into_the_mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Through links that lead there; those inside are the mount's own. A bind mount shows a folder of it."""
    mountpoint = tmp_path / "mnt"
    mountpoint.mkdir()
    (tmp_path / "link").symlink_to("mnt/inside")
    (tmp_path / "other").symlink_to(tmp_path / "link")
    (mountpoint / "inside").symlink_to("/never/followed")
    (tmp_path / "loop").symlink_to("loop")
    mount = attrs.evolve(_MOUNT, path=mountpoint, root=Path("/sub"))
    monkeypatch.setattr(
        diagnostics_client, "list_mounts", lambda: [attrs.evolve(_MOUNT, path=Path("/"), type="ext4"), mount]
    )
    for way in ("mnt/inside/a", "link/a", "other/./a"):
        assert located(f"{tmp_path}/{way}") == (mount, (b"sub", b"inside", b"a")), way
    for way in ("loop/a", "none", "."):
        with pytest.raises(NotMounted):
            located(f"{tmp_path}/{way}")


async def test_another_user_is_refused(daemon: Daemon, monkeypatch: pytest.MonkeyPatch) -> None:
    """And nobody is taken for a mount who is not the user that mounted it."""
    theirs = attrs.evolve(_MOUNT, user=os.getuid() + 1)
    monkeypatch.setattr(os, "getuid", lambda: 0)
    with pytest.raises(MountQueryFailed, match=r"the diagnostics socket is held by process .* of another user"):
        await look(mount=theirs)
    monkeypatch.setattr(os, "getuid", lambda: 12345)
    with pytest.raises(NotPermitted):
        await look(mount=theirs)
    assert not daemon.asked


async def test_who_does_not_answer_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    """It listens, and that is all; where nobody listens there is no mount to ask."""
    monkeypatch.setattr(diagnostics_client, "_MOUNT_S", 0.1)
    with pytest.raises(MountQueryFailed):
        await look()
    with trio.socket.socket(trio.socket.AF_UNIX) as hanging:
        await hanging.bind(address_of(_DEVICE))
        hanging.listen()
        found = await look()
    assert found == UnresponsiveMount(os.getpid())
    assert f"process {os.getpid()}" in evidence_of(found, 10.0).mount


@contextmanager
def a_stranger(says: Callable[[socket.socket], None]) -> Iterator[None]:
    """A program of the mount's user, which answers in the place of the mount until nobody listens."""

    def serve() -> None:
        with suppress(OSError), listening.accept()[0] as asked:
            while True:
                says(asked)

    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(address_of(_DEVICE))
        listening.listen()
        answering = Thread(target=serve)
        answering.start()
        yield
        answering.join()


def drip(asked: socket.socket) -> None:
    """A byte now and then."""
    asked.sendall(b"\x9e")
    time.sleep(0.02)


def test_an_answer_that_never_ends_is_given_up(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """However it goes on: much at once, or now and then a little. Root asks mounts of strangers, too."""
    with (
        a_stranger(lambda asked: asked.sendall(bytes(MIB))),
        pytest.raises(MountQueryFailed, match=r"^/m: .* is longer than"),
    ):
        ask_mount(_MOUNT)
    monkeypatch.setattr(diagnostics_client, "_MOUNT_S", 0.2)
    with a_stranger(drip):
        assert ask_mount(_MOUNT) == UnresponsiveMount(os.getpid())
    monkeypatch.setattr(diagnostics_client, "_DAEMON_S", 0.2)
    monkeypatch.setattr(diagnostics_client, "connect_at", lambda made, _: made.connect(address_of(_DEVICE)))
    progress = encode_answer(Progress(0, 0, "", ""))
    with a_stranger(lambda asked: asked.sendall(encode_header(1, len(progress), 0) + progress)):
        assert ask_daemon(tmp_path, 10.0) is None


async def test_no_more_is_judged_than_a_mount_remembers(daemon: Daemon) -> None:
    """The newest: of what a stranger's mount says, the time to judge it would have no end."""
    found = await look()
    assert isinstance(found, MountDiagnostics)
    assert daemon.asked == []
    gaps = tuple(TimeInterval(float(at), at + 0.5) for at in range(100_000))
    slow = tuple(SlowOperation("read", 0.0, float(at)) for at in range(100_000))
    much = msgspec.structs.replace(found, slow=slow, late=gaps, starved=gaps, away=gaps)
    judged = evidence_of(much, 10.0).look
    assert judged is not None
    assert (judged.slow, judged.late) == (slow[-4096:], gaps[-512:])
    assert judged.late == judged.starved == judged.away
