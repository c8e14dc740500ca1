"""Who waits for a file that another process has opened, by what /proc says."""

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dwfs.fuse import inherited_fds
from dwfs.fuse.inherited_fds import InheritedFdRequest, given_up

_MOUNT = Path("/m")


@pytest.fixture(name="pipe")
def make_pipe(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """A file that one can wait for, open, in a file system that is taken for ours."""
    os.mkfifo(tmp_path / "pipe")
    device = os.stat(tmp_path).st_dev
    monkeypatch.setattr(inherited_fds, "device_of_mount", lambda _: f"{os.major(device)}:{os.minor(device)}")
    descriptor = os.open(tmp_path / "pipe", os.O_RDWR)
    yield descriptor
    os.close(descriptor)


@pytest.fixture(name="heir")
def start_heir(pipe: int) -> Iterator[int]:
    """A process that reads from it by a descriptor that we have opened."""
    with subprocess.Popen(["cat"], stdin=pipe, stdout=subprocess.DEVNULL) as process:
        deadline = time.monotonic() + 20
        while inherited_fds._file_of(process.pid)[1] != os.fstat(pipe).st_ino:
            assert time.monotonic() < deadline, Path(f"/proc/{process.pid}/syscall").read_text()
            time.sleep(0.01)
        yield process.pid
        process.kill()


def test_an_heir_with_a_signal_is_found(pipe: int, heir: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """By the file that its system call is about; without a signal it is left alone."""
    request = InheritedFdRequest(os.getpid(), os.fstat(pipe).st_ino, 1.0)
    assert given_up([request], _MOUNT) == set()
    monkeypatch.setattr(inherited_fds, "gives_up", lambda pid, _: pid == heir)
    assert given_up([request], _MOUNT) == {request}
    assert given_up([InheritedFdRequest(os.getpid(), request.number + 1, 1.0)], _MOUNT) == set(), (
        "it waits for another file"
    )


def test_who_has_opened_it_and_waits_himself_is_who_asked(
    pipe: int, heir: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Somebody else's signal is no reason to let his call fail."""
    monkeypatch.setattr(inherited_fds, "gives_up", lambda pid, _: pid == heir)
    his, another = (InheritedFdRequest(opener, os.fstat(pipe).st_ino, 1.0) for opener in (heir, os.getpid()))
    assert given_up([his, another], _MOUNT) == {another}


def test_who_waits_without_a_signal_may_be_who_asked(pipe: int, heir: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two have inherited it, and the kernel lets one in: whose call it is nobody can tell, so it is left alone."""
    monkeypatch.setattr(inherited_fds, "gives_up", lambda pid, _: pid == heir)
    request = InheritedFdRequest(os.getpid(), os.fstat(pipe).st_ino, 1.0)
    with subprocess.Popen(["cat"], stdin=pipe, stdout=subprocess.DEVNULL) as other:
        deadline = time.monotonic() + 20
        while inherited_fds._file_of(other.pid)[1] != request.number:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        assert given_up([request], _MOUNT) == set()
        other.kill()
    assert given_up([request], _MOUNT) == {request}


def test_nothing_is_found_where_nothing_is_mounted(monkeypatch: pytest.MonkeyPatch) -> None:
    """A mount that was taken away with --lazy."""
    monkeypatch.setattr(inherited_fds, "gives_up", lambda *_: True)
    assert given_up([InheritedFdRequest(1, 5, 1.0)], Path("/nowhere")) == set()
