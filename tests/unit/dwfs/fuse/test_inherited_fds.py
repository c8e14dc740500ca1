"""Using /proc to find the process that waits on an inherited descriptor."""

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dwfs.fuse import inherited_fds
from dwfs.fuse.inherited_fds import InheritedFdRequest, signalled_requests

_MOUNT = Path("/m")


@pytest.fixture(name="pipe")
def make_pipe(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """An open FIFO on a file system that is treated as the mount."""
    os.mkfifo(tmp_path / "pipe")
    device = os.stat(tmp_path).st_dev
    monkeypatch.setattr(inherited_fds, "device_of_mount", lambda _: f"{os.major(device)}:{os.minor(device)}")
    descriptor = os.open(tmp_path / "pipe", os.O_RDWR)
    yield descriptor
    os.close(descriptor)


@pytest.fixture(name="heir")
def start_child(pipe: int) -> Iterator[int]:
    """A child process that reads the FIFO through an inherited descriptor."""
    with subprocess.Popen(["cat"], stdin=pipe, stdout=subprocess.DEVNULL) as process:
        deadline = time.monotonic() + 20
        while inherited_fds._file_of(process.pid)[1] != os.fstat(pipe).st_ino:
            assert time.monotonic() < deadline, Path(f"/proc/{process.pid}/syscall").read_text()
            time.sleep(0.01)
        yield process.pid
        process.kill()


def test_a_signalled_process_with_an_inherited_descriptor_is_found(
    pipe: int, heir: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is matched by the file of its system call. Without a signal, the request continues."""
    request = InheritedFdRequest(os.getpid(), os.fstat(pipe).st_ino)
    assert signalled_requests([request], _MOUNT) == set()
    monkeypatch.setattr(inherited_fds, "gives_up", lambda pid: pid == heir)
    assert signalled_requests([request], _MOUNT) == {request}
    assert signalled_requests([InheritedFdRequest(os.getpid(), request.number + 1)], _MOUNT) == set(), (
        "it waits for another file"
    )


def test_a_waiting_opener_is_taken_to_be_the_requester(pipe: int, heir: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another process's signal must not fail the opener's call."""
    monkeypatch.setattr(inherited_fds, "gives_up", lambda pid: pid == heir)
    own, another = (InheritedFdRequest(opener, os.fstat(pipe).st_ino) for opener in (heir, os.getpid()))
    assert signalled_requests([own, another], _MOUNT) == {another}


def test_a_request_continues_while_any_waiter_has_no_signal(
    pipe: int, heir: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two processes inherited the descriptor, and it is unknown which of them made the request."""
    monkeypatch.setattr(inherited_fds, "gives_up", lambda pid: pid == heir)
    request = InheritedFdRequest(os.getpid(), os.fstat(pipe).st_ino)
    with subprocess.Popen(["cat"], stdin=pipe, stdout=subprocess.DEVNULL) as other:
        deadline = time.monotonic() + 20
        while inherited_fds._file_of(other.pid)[1] != request.number:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        assert signalled_requests([request], _MOUNT) == set()
        other.kill()
    assert signalled_requests([request], _MOUNT) == {request}


def test_nothing_is_found_where_nothing_is_mounted(monkeypatch: pytest.MonkeyPatch) -> None:
    """The mount was detached with --lazy."""
    monkeypatch.setattr(inherited_fds, "gives_up", lambda *_: True)
    assert signalled_requests([InheritedFdRequest(1, 5)], Path("/nowhere")) == set()
