"""Pytest plugin that keeps the workers from affecting each other's mounts and processor time."""

import ctypes
import errno
import os
from typing import Final

import pytest

_CLONE_NEWNS: Final = 0x20000
_MS_REC: Final = 0x4000
_MS_SLAVE: Final = 0x80000
_REAPER: Final = """read -r _
for pass in 1 2; do  # a mount may have restarted its daemon during the first
    for process in /proc/[0-9]*; do
        [ "$process" != /proc/$$ ] && [ "$process/ns/mnt" -ef /proc/$$/ns/mnt ] && kill -9 "${process#/proc/}"
    done
done"""


def _enter_mount_namespace() -> None:
    """A namespace that a test creates copies all visible mounts, and would keep those of other workers alive."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(_CLONE_NEWNS) != 0:
        if ctypes.get_errno() == errno.EPERM:  # then no test can create a namespace either
            return
        raise OSError(ctypes.get_errno(), "cannot create a mount namespace")
    if libc.mount(None, b"/", None, _MS_REC | _MS_SLAVE, None) != 0:
        raise OSError(ctypes.get_errno(), "cannot stop the propagation of mounts to the host")
    _start_reaper()


def _start_reaper() -> None:
    """Nobody could unmount what an interrupted run leaves in its namespace, so its processes must end with it."""
    read_end, _ = os.pipe()  # the kernel closes the other end when this process exits
    actions = [(os.POSIX_SPAWN_DUP2, read_end, 0), (os.POSIX_SPAWN_CLOSE, 1), (os.POSIX_SPAWN_CLOSE, 2)]
    os.posix_spawn("/bin/sh", ["sh", "-c", _REAPER], {}, file_actions=actions, setsid=True)
    os.close(read_end)


def _enter_session() -> None:
    """Start a session, unless the process must receive a terminal's interrupts.

    Linux divides processor time equally among sessions. Each mount has its own, so a few busy mounts would starve all
    workers together with the cluster daemons that they started.
    """
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY))
    except OSError:
        os.setsid()


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Isolate this process before it starts threads, which would stay in the old namespace."""
    _enter_mount_namespace()
    if hasattr(config, "workerinput"):
        _enter_session()
