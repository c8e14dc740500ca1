"""What we tell the kernel unasked: that something it keeps of an inode is no longer so, and pages ahead of its asking.

These calls may wait for a handler, so they run in a thread, and never under a lock; and requests are served
until the last of them has returned, for nothing interrupts it.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import pyfuse3
import trio

from dwd.model.ids import InodeNumber

log = logging.getLogger(__name__)


class Notices:
    """Those that are being given."""

    def __init__(self) -> None:
        self._given: set[trio.Event] = set()  # each is set when its thread has returned
        self._is_ended = False

    async def give(self, tell: Callable[[], None]) -> None:
        """Call this in a thread, unless the mount is about to end."""
        if self._is_ended:
            return
        self._given.add(given := trio.Event())
        try:
            await trio.to_thread.run_sync(tell)
        finally:
            self._given.remove(given)
            given.set()

    async def end(self) -> None:
        """Give no more, and return when none is under way."""
        self._is_ended = True
        for given in list(self._given):
            await given.wait()


NOTICES: Final = Notices()  # one process is one mount


async def drop_attributes(numbers: Sequence[InodeNumber]) -> None:
    """The attributes that the kernel keeps of these may be wrong, and those in answers that it has not looked at."""

    def tell() -> None:
        for number in numbers:
            _tell(number, lambda inode: pyfuse3.invalidate_inode(inode, attr_only=True))

    if numbers:
        await NOTICES.give(tell)


async def drop_pages(number: InodeNumber) -> None:
    """The attributes and pages that the kernel keeps may be wrong."""
    await NOTICES.give(partial(_tell, number, pyfuse3.invalidate_inode))


async def feed_pages(number: InodeNumber, offset: int, data: bytes | memoryview) -> None:
    """Give the kernel pages of a file that it has not asked for."""
    await NOTICES.give(partial(_feed, number, offset, data))


def _feed(number: InodeNumber, offset: int, data: bytes | memoryview) -> None:
    try:
        pyfuse3.notify_store(pyfuse3.InodeT(number), offset, data)  # type: ignore[arg-type]  # any buffer will do
    except OSError as error:
        log.debug("pages of inode %d were not taken: %s", number, error)  # it will ask for them


def _tell(number: InodeNumber, invalidate: Callable[[pyfuse3.InodeT], None]) -> None:
    try:
        invalidate(pyfuse3.InodeT(number))
    except OSError as error:
        log.debug("inode %d was not invalidated: %s", number, error)  # the kernel does not know it: as well
