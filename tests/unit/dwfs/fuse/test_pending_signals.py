"""Who does not want to wait any longer, by what /proc says."""

import os
import signal
import subprocess

import pytest

from dwfs.fuse.pending_signals import ROUTINE_S, gives_up, has_signal, is_exiting


def _status(pending: int = 0, shared: int = 0, blocked: int = 0, ignored: int = 0, caught: int = 0) -> str:
    masks = {"SigPnd": pending, "ShdPnd": shared, "SigBlk": blocked, "SigIgn": ignored, "SigCgt": caught}
    return "Name:\tx\nState:\tD (disk sleep)\n" + "".join(f"{name}:\t{mask:016x}\n" for name, mask in masks.items())


def _mask(number: signal.Signals) -> int:
    return 1 << (number - 1)


@pytest.mark.parametrize(
    "number",
    [
        *(signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGKILL, signal.SIGTERM, signal.SIGABRT),
        *(signal.SIGALRM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGPIPE, signal.SIGXCPU, signal.SIGRTMIN),
    ],
)
def test_a_pending_signal_that_would_end_it(number: signal.Signals) -> None:
    """Whether it was sent to the thread or to the process; one that is blocked or ignored is not heeded."""
    assert has_signal(_status(pending=_mask(number)), 0.5)
    assert has_signal(_status(shared=_mask(number)), 0.5)
    assert not has_signal(_status(shared=_mask(number), blocked=_mask(number)), 30)
    assert not has_signal(_status(shared=_mask(number), ignored=_mask(number)), 30)


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM])
def test_a_handler_of_what_says_stop_is_called_at_once(number: signal.Signals) -> None:
    """Somebody wants it to stop, and it wants to tidy up."""
    assert has_signal(_status(shared=_mask(number), caught=_mask(number)), 0.5)


@pytest.mark.parametrize("number", [signal.SIGALRM, signal.SIGUSR1, signal.SIGPIPE, signal.SIGXCPU, signal.SIGTSTP])
def test_a_handler_of_another_is_called_after_a_while(number: signal.Signals) -> None:
    """A program that tells its progress once a second must not fail because a call takes a moment longer."""
    status = _status(shared=_mask(number), caught=_mask(number))
    assert not has_signal(status, ROUTINE_S - 0.1)
    assert has_signal(status, ROUTINE_S)


@pytest.mark.parametrize("number", [signal.SIGCHLD, signal.SIGURG, signal.SIGWINCH, signal.SIGCONT])
def test_news_leave_it_waiting(number: signal.Signals) -> None:
    """Nobody expects a read of a file to fail because a child has ended or a runtime is preempted."""
    assert not has_signal(_status(shared=_mask(number)), 30)
    assert not has_signal(_status(shared=_mask(number), caught=_mask(number)), 30)
    assert not has_signal(_status(), 30)


@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU])
def test_who_is_to_halt_goes_on_waiting_afterwards(number: signal.Signals) -> None:
    """As with any other file system."""
    assert not has_signal(_status(shared=_mask(number)), 30)


def test_a_process_on_its_way_out() -> None:
    """It closes its files, and nobody is there to be told how that went; its name may hold anything."""
    assert is_exiting("12 (a) b) D 1 1 1 0 -1 4194564 0 0")
    assert not is_exiting("12 (a) b) S 1 1 1 0 -1 4194560 0 0")
    assert not is_exiting("")


def test_real_processes() -> None:
    """One that lives, one that blocks what it got, one that is gone, and a number that no process has."""
    assert not gives_up(os.getpid(), 30)
    script = "import signal, os; signal.pthread_sigmask(0, [2]); os.kill(os.getpid(), 2); print(flush=True); input()"
    with subprocess.Popen(["python3", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert not gives_up(process.pid, 30)
        process.kill()
    assert not gives_up(process.pid, 30)
    assert not gives_up(0, 30)
