"""Polling both descriptors: input is detected, and a wait without input is short."""

import socket
from collections.abc import Iterator
from unittest.mock import patch

import attrs
import pytest

from dwfs.cache.spin_policy import MISSES_MAX, SpinPolicy
from dwfs.client.fd_poller import SLEEP_MS, FdPoller, Ready

NOTHING = Ready(kernel=False, daemon=False)


@attrs.frozen
class Ends:
    """A poller, and the peer ends of its two descriptors."""

    watch: FdPoller
    kernel: socket.socket
    daemon: socket.socket


@pytest.fixture(name="ends")
def make_ends() -> Iterator[Ends]:
    """Two pairs of sockets."""
    kernel, kernel_end = socket.socketpair()
    daemon, daemon_end = socket.socketpair()
    with kernel, kernel_end, daemon, daemon_end:
        poller = FdPoller()
        poller.set_kernel(kernel.fileno())
        poller.set_daemon(daemon.fileno())
        yield Ends(poller, kernel_end, daemon_end)


def test_each_descriptor_is_reported_separately(ends: Ends) -> None:
    assert ends.watch.poll() == NOTHING
    ends.kernel.send(b"x")
    assert ends.watch.poll() == Ready(kernel=True, daemon=False)
    ends.daemon.send(b"x")
    assert ends.watch.poll() == Ready(kernel=True, daemon=True)


def test_a_removed_connection_is_not_polled(ends: Ends) -> None:
    """The next connection is polled only once it is registered."""
    ends.daemon.send(b"x")
    ends.watch.set_daemon(None)
    assert ends.watch.poll() == NOTHING
    ends.watch.set_daemon(None)
    again, other = socket.socketpair()
    with again, other:
        ends.watch.set_daemon(again.fileno())
        other.send(b"x")
        assert ends.watch.poll() == Ready(kernel=False, daemon=True)
        ends.watch.set_daemon(None)


def test_a_closed_connection_is_readable(ends: Ends) -> None:
    """Otherwise a caller waiting for a reply would spin needlessly."""
    ends.daemon.close()
    assert ends.watch.wait(SpinPolicy()) == Ready(kernel=False, daemon=True)


def test_input_during_the_wait_is_detected(ends: Ends) -> None:
    """It counts as a hit."""
    policy, poll = SpinPolicy(misses=1), ends.watch.poll

    def send_when_asleep(timeout_ms: int = 0) -> Ready:
        if timeout_ms:
            ends.kernel.send(b"x")
        return poll(timeout_ms)

    with patch.object(ends.watch, "poll", send_when_asleep):
        assert ends.watch.wait(policy).kernel
    assert policy.misses == 0


def test_a_wait_without_input_is_short_and_counts_as_a_miss(ends: Ends) -> None:
    """After enough misses the poller does not wait at all."""
    policy = SpinPolicy()
    with patch.object(ends.watch, "poll", wraps=ends.watch.poll) as poll:
        for misses in range(MISSES_MAX):
            assert policy.misses == misses
            assert ends.watch.wait(policy) == NOTHING
    assert [call.args for call in poll.call_args_list if call.args] == [(SLEEP_MS,)] * MISSES_MAX
    ends.kernel.send(b"x")
    assert ends.watch.wait(policy) == NOTHING
