"""Between the kernel and libfuse while INIT is answered: every message arrives, and the descriptor comes back."""

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import attrs
import pyfuse3
import pytest

from dwfs.fuse import init_hook, request_wait
from dwfs.fuse.init_hook import InitRelay
from tests.unit.dwfs.fuse.test_init_flags import answer, request

_BYTES = 1000


@attrs.define
class Session:
    """A pair of sockets in place of /dev/fuse, and what libfuse would do with its end."""

    kernel: socket.socket
    descriptor: int
    waited: int = 0

    async def proceed(self) -> bool:
        self.waited += 1
        return False

    def libfuse_answers(self, said: bytes) -> bytes:
        """What libfuse reads, before it says this."""
        read = os.read(self.descriptor, _BYTES)
        os.write(self.descriptor, said)
        return read

    def heard(self) -> bytes:
        """What the kernel is told."""
        return self.kernel.recv(_BYTES, socket.MSG_DONTWAIT)

    def is_restored(self) -> bool:
        """Whether the kernel and libfuse hear each other directly."""
        self.kernel.send(b"next")
        return os.read(self.descriptor, _BYTES) == b"next"


def descriptors() -> int:
    """How many this process has open."""
    return len(list(Path("/proc/self/fd").iterdir()))


@pytest.fixture(name="session")
def make_session(monkeypatch: pytest.MonkeyPatch) -> Iterator[Session]:
    """Mounted; every descriptor that is opened meanwhile is closed in the end."""
    before = descriptors()
    kernel, libfuse = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with kernel, libfuse:
        session = Session(kernel, libfuse.fileno())
        monkeypatch.setattr(pyfuse3, request_wait.FUNCTION, session.proceed)
        yield session
    assert descriptors() == before


def installed(session: Session) -> InitRelay:
    """When INIT has come."""
    session.kernel.send(request())
    relay = init_hook.install(session.descriptor)
    assert relay is not None
    assert getattr(pyfuse3, request_wait.FUNCTION) == relay.wait
    return relay


async def test_the_umask_is_left_to_us(session: Session) -> None:
    """Libfuse reads what the kernel asks, the kernel hears the answer with a bit more; then nothing stands between."""
    relay = installed(session)
    assert await relay.wait()
    assert session.libfuse_answers(answer(flags=1)) == request()
    assert not await relay.wait()
    assert session.waited == 1
    assert session.heard() == answer(flags=0x1004_0041)
    assert getattr(pyfuse3, request_wait.FUNCTION) == session.proceed
    assert session.is_restored()
    assert not os.get_inheritable(session.descriptor)


async def test_another_answer_goes_on_unchanged(session: Session, caplog: pytest.LogCaptureFixture) -> None:
    """Even an error; the log says that the umask stays with the kernel."""
    relay = installed(session)
    assert await relay.wait()
    session.libfuse_answers(answer(error=-71))
    await relay.wait()
    assert session.heard() == answer(error=-71)
    assert session.is_restored()
    assert "the umask will be applied even in directories with a default ACL" in caplog.text


async def test_told_to_stop_before_libfuse_has_read(session: Session) -> None:
    """The descriptor comes back all the same, and once."""
    relay = installed(session)
    relay.end()
    relay.end()
    assert session.is_restored()
    with pytest.raises(BlockingIOError):
        session.heard()


async def test_no_answer_is_not_waited_for(session: Session) -> None:
    """A libfuse that reads and says nothing makes nobody hang."""
    relay = installed(session)
    assert await relay.wait()
    os.read(session.descriptor, _BYTES)
    await relay.wait()
    assert session.is_restored()


def test_a_kernel_that_asks_nothing(
    session: Session, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """After a bounded time everything is as if nobody had tried."""
    monkeypatch.setattr(init_hook, "_INIT_MS_MAX", 1)
    assert init_hook.install(session.descriptor) is None
    assert getattr(pyfuse3, request_wait.FUNCTION) == session.proceed
    assert session.is_restored()
    assert "the kernel sent no INIT" in caplog.text


def test_without_a_descriptor_nothing_is_tried(session: Session, caplog: pytest.LogCaptureFixture) -> None:
    """A pyfuse3 that cannot be helped mounts as it did, and the log says what that means."""
    assert init_hook.install(None) is None
    assert getattr(pyfuse3, request_wait.FUNCTION) == session.proceed
    assert "the umask will be applied" in caplog.text
