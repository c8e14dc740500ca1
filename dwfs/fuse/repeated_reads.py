"""The kernel repeats a failed read of its page cache at once. After a timeout, the repetition waits only briefly."""

from typing import Final

import trio

from dwfs.client.operation_deadlines import operation_deadline

_GRACE_S: Final = 2.0  # the timeout of a repetition, which also begins within this time


class RepeatedReads:
    """The reads that have just timed out. The kernel's limit on concurrent requests bounds their number."""

    def __init__(self) -> None:
        self.failed: list[tuple[int, range, float]] = []  # handle, bytes, and until when

    def timed_out(self, fh: int, offset: int, length: int) -> None:
        """Record the failure of a read that was not a repetition."""
        self.failed.append((fh, range(offset, offset + length), trio.current_time() + _GRACE_S))

    def shorten(self, fh: int, offset: int) -> bool:
        """Return whether the current request repeats a read, and if so shorten its deadline."""
        now = trio.current_time()
        self.failed = [read for read in self.failed if read[2] > now]
        is_repeated = any(handle == fh and offset in span for handle, span, _ in self.failed)
        if is_repeated:
            operation_deadline(_GRACE_S)
        return is_repeated
