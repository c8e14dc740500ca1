"""Process ids, signals and child processes. The only program that a daemon can start is the process of a group."""

import errno
import os
import resource
import signal
import subprocess
import sys
from types import SimpleNamespace

from tests.system_simulation.machine.scheduler import SCHEDULER, Process, current_process
from tests.system_simulation.machine.sockets import Socket, add_descriptor, socket_pair

_GROUP_PROGRAM = "dwd.daemon.group_app"


def _send_signal(pid: int, number: int) -> None:
    process = next((process for process in SCHEDULER.processes if process.pid == pid and process.is_running), None)
    if process is None:
        raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
    if number:
        process.signal(number)


def _set_handler(number: int, handler: object) -> object:
    previous, current_process().signal_handlers[number] = _get_handler(number), handler
    return previous


def _get_handler(number: int) -> object:
    return current_process().signal_handlers.get(number, signal.SIG_DFL)


def _refuse(*_: object, **__: object) -> None:
    raise OSError(errno.ENOSYS, "the simulator runs no other programs")


def _stream(descriptor: int):
    import trio

    return trio.SocketStream(trio.socket.from_stdlib_socket(Socket(fileno=descriptor)))


class Child:
    """The part of `trio.Process` that the daemon uses."""

    def __init__(self, arguments: list[str]) -> None:
        import trio

        parent, (ours, theirs) = current_process(), socket_pair()
        name = f"{parent.host.name}/group{arguments[3].rpartition('/')[2]}"
        self._process = Process(parent.host, name, sys.modules[_GROUP_PROGRAM].main)
        with theirs:
            self._process.stdin = add_descriptor(theirs.endpoint, self._process)
        self.stdin, self._ended, token = _stream(ours.detach()), trio.Event(), trio.lowlevel.current_trio_token()
        self._process.at_exit.append(lambda: token.run_sync_soon(self._ended.set) if parent.is_running else None)

    async def wait(self) -> int:
        await self._ended.wait()
        return self._process.status

    def kill(self) -> None:
        self._process.exit(-signal.SIGKILL)


async def _open_process(arguments: list[str], **_: object) -> Child:
    if arguments[1:3] != ["-m", _GROUP_PROGRAM]:
        _refuse()
    return Child(arguments)


def install() -> None:
    import trio

    os.getpid, os.kill = lambda: 0 if current_process() is None else current_process().pid, _send_signal
    os._exit = lambda status: current_process().exit(status)
    os.fork = os.killpg = os.pidfd_open = subprocess.Popen.__init__ = _refuse
    resource.getrusage = lambda _: resource.struct_rusage((0,) * 16)
    os.sched_getaffinity = lambda _: {0}
    signal.signal, signal.getsignal = _set_handler, _get_handler
    signal.set_wakeup_fd = lambda *_, **__: -1
    signal.raise_signal = lambda number: current_process().signal(number)
    sys.stdin = SimpleNamespace(fileno=lambda: current_process().stdin, isatty=lambda: False)
    trio.lowlevel.open_process, trio.lowlevel.FdStream = _open_process, _stream
