"""Mutual exclusion between calls that concern the same volume or path."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from dwfs.csi.errors import CallError, Status

_WAIT_S: Final = 2.0


class Exclusion:
    """The keys in use. A caller waits only briefly, so that retries of a stuck call cannot occupy every thread."""

    def __init__(self) -> None:
        self._released = threading.Condition()
        self._held: set[str] = set()

    @contextmanager
    def hold(self, key: str) -> Iterator[None]:
        """Hold a key while the block runs. Raises CallError if it stays in use."""
        with self._released:
            if not self._released.wait_for(lambda: key not in self._held, _WAIT_S):
                raise CallError(Status.ABORTED, f"another operation on {key!r} is in progress; try again")
            self._held.add(key)
        try:
            yield
        finally:
            with self._released:
                self._held.remove(key)
                self._released.notify_all()
