"""A separate process that performs each call in two directories as a given user, so the test keeps its identity.

Calls run one at a time, first on one side and then on the other. Root reads the timestamps, because it can see every
file. A call that exceeds the timeout fails the test, which then kills the process.
"""

import multiprocessing
import os
import time
from multiprocessing.connection import Connection
from typing import Final

import attrs

from tests.mount.twin_calls import Call, CallResult, Side, changed_times, perform, times

CALL_TIMEOUT_S: Final = 120.0
_COARSE: Final = 5  # CLOCK_REALTIME_COARSE, of linux/time.h


@attrs.frozen
class User:
    """The credentials of a caller."""

    uid: int
    groups: tuple[int, ...]  # new files get the first group
    umask: int = 0o022


ROOT: Final = User(0, (0,))


class CallTimedOut(AssertionError):
    """A call did not return within the timeout."""


class Actor:
    """The test's handle on the process."""

    def __init__(self) -> None:
        context = multiprocessing.get_context("spawn")
        self._connection, theirs = context.Pipe()
        self._process = context.Process(target=_serve, args=(theirs,), daemon=True)
        self._process.start()
        theirs.close()

    def begin(self, *roots: bytes) -> None:
        """Close all open files, and switch to these directories, if any."""
        self._request(roots)

    def perform(self, user: User, call: Call) -> list[CallResult]:
        """Perform a call, and return the result from each side."""
        return self._request((user, call))

    def end(self) -> None:
        """Stop the process."""
        self._connection.close()
        self._process.join(10)
        if self._process.is_alive():
            self._process.kill()

    def _request(self, request: object) -> object:
        self._connection.send(request)
        if not self._connection.poll(CALL_TIMEOUT_S):
            self._process.kill()
            raise CallTimedOut(f"for {CALL_TIMEOUT_S:.0f} s: {request}")
        return self._connection.recv()


def _serve(connection: Connection) -> None:
    sides: list[Side] = []
    while True:
        try:
            request = connection.recv()
        except EOFError:
            return
        match request:
            case (User() as user, Call() as call):
                _wait_for_a_tick()
                connection.send([_perform_as(side, user, call) for side in sides])
            case roots:
                for side in sides:
                    side.close_all()
                sides = [Side(root) for root in roots]
                connection.send(None)


def _wait_for_a_tick() -> None:
    """Wait for the next tick of the kernel's clock, since two changes in one tick may or may not share a time."""
    began = time.time_ns()  # the next tick may still be earlier than a fine-grained timestamp
    while time.clock_gettime_ns(_COARSE) <= began:
        time.sleep(0.0005)


def _perform_as(side: Side, user: User, call: Call) -> CallResult:
    before = [times(side, watched) for watched in call.watched]
    _become(user)
    try:
        value, failed = perform(side, call)
    finally:
        _become(ROOT)
    after = [times(side, watched) for watched in call.watched]
    return CallResult(value, failed, tuple(map(changed_times, before, after)))


def _become(user: User) -> None:
    os.seteuid(0)
    os.setgroups(user.groups)
    os.setegid(user.groups[0])
    os.seteuid(user.uid)
    os.umask(user.umask)
