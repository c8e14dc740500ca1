"""Using /proc to decide whether a pending signal should interrupt a process's request."""

import os
import signal
import subprocess

import pytest

from dwfs.fuse.pending_signals import gives_up, has_signal, was_killed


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
def test_a_fatal_signal_interrupts_at_once(number: signal.Signals) -> None:
    """It may be sent to the thread or to the process. A blocked or ignored signal does not count."""
    assert has_signal(_status(pending=_mask(number)))
    assert has_signal(_status(shared=_mask(number)))
    assert not has_signal(_status(shared=_mask(number), blocked=_mask(number)))
    assert not has_signal(_status(shared=_mask(number), ignored=_mask(number)))


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGQUIT, signal.SIGTERM])
def test_a_caught_termination_signal_does_not_interrupt(number: signal.Signals) -> None:
    """After EINTR, the process would repeat an append that has taken effect."""
    assert not has_signal(_status(shared=_mask(number), caught=_mask(number)))


@pytest.mark.parametrize("number", [signal.SIGALRM, signal.SIGUSR1, signal.SIGHUP, signal.SIGXCPU, signal.SIGTSTP])
def test_no_other_caught_signal_interrupts(number: signal.Signals) -> None:
    """A program with a progress timer must not fail because a call waits for a failover."""
    status = _status(shared=_mask(number), caught=_mask(number))
    assert not has_signal(status)


@pytest.mark.parametrize("number", [signal.SIGCHLD, signal.SIGURG, signal.SIGWINCH, signal.SIGCONT])
def test_an_informational_signal_never_interrupts(number: signal.Signals) -> None:
    """A file read must not fail because a child exited or a runtime preempted a thread."""
    assert not has_signal(_status(shared=_mask(number)))
    assert not has_signal(_status(shared=_mask(number), caught=_mask(number)))
    assert not has_signal(_status())


@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU])
def test_a_stop_signal_does_not_interrupt(number: signal.Signals) -> None:
    """The wait continues afterward, as on any other file system."""
    assert not has_signal(_status(shared=_mask(number)))


def test_only_a_killed_process_does_not_wait_for_its_files_at_exit():
    def stat(flags, status):
        return f"12 (a) b) D 1 1 1 0 -1 {flags} {'0 ' * 42}{status}"

    assert was_killed(stat(4194564, signal.SIGKILL.value))
    assert not was_killed(stat(4194564, 0))
    assert not was_killed(stat(4194564, 1 << 8))
    assert not was_killed(stat(4194560, signal.SIGSTOP.value))
    assert not was_killed("")


def test_real_processes_without_a_deliverable_signal_keep_waiting() -> None:
    """The cases are a live process, one that blocks its signal, one that has exited, and an invalid PID."""
    assert not gives_up(os.getpid())
    script = "import signal, os; signal.pthread_sigmask(0, [2]); os.kill(os.getpid(), 2); print(flush=True); input()"
    with subprocess.Popen(["python3", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert not gives_up(process.pid)
        process.kill()
    assert not gives_up(process.pid)
    assert not gives_up(0)


def test_a_process_that_has_ended_interrupts_no_call():
    """Until it is reaped, it remains the opener of the descriptors that its children use."""
    with subprocess.Popen(["sleep", "600"]) as opener:
        opener.kill()
        os.waitid(os.P_PID, opener.pid, os.WEXITED | os.WNOWAIT)
        assert not gives_up(opener.pid)
