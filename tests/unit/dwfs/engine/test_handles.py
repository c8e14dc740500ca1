"""Open files, and who hears of a failure."""

import errno
import os

import pytest

from dwd.model.ids import InodeNumber
from dwfs.engine.handles import FileHandle, Handles

ONE = InodeNumber(1)


def _open(handles: Handles) -> FileHandle:
    return handles.file(handles.open_file(ONE, os.O_RDWR, durable=False))


def test_a_failure_is_told_once_to_each_handle() -> None:
    """Every handle that was open then hears it once; one that is opened after somebody heard does not."""
    handles = Handles()
    first, second = _open(handles), _open(handles)
    assert handles.failed(ONE, errno.ENOSPC)
    assert [handles.take_error(first), handles.take_error(first)] == [errno.ENOSPC, 0]
    assert handles.take_error(_open(handles)) == 0
    assert [handles.take_error(second), handles.take_error(second)] == [errno.ENOSPC, 0]
    assert handles.hint_error(second) == 0


def test_what_write_or_close_has_told_fsync_tells_too() -> None:
    """Who ends with a descriptor that was handed down does not listen; the one whose file it is asks fsync."""
    handles = Handles()
    ours = _open(handles)
    handles.failed(ONE, errno.EIO)
    assert [handles.hint_error(ours), handles.hint_error(ours)] == [errno.EIO, 0]
    assert [handles.take_error(ours), handles.take_error(ours)] == [errno.EIO, 0]


@pytest.mark.parametrize("when", ["open", "closed"])
def test_a_failure_that_fsync_has_told_nobody_is_for_who_comes_next(when: str) -> None:
    """One program writes, and another sees to it that it is durable. Writing goes on as if nothing had been."""
    handles = Handles()
    fh = handles.open_file(ONE, os.O_RDWR, durable=False)
    if when == "closed":
        handles.close_file(fh)
    assert handles.failed(ONE, errno.EIO) == (when == "open")
    if when == "open":
        assert handles.hint_error(handles.file(fh)) == errno.EIO
        handles.close_file(fh)
    silent, late = handles.open_file(ONE, os.O_RDONLY, durable=False), _open(handles)
    handles.close_file(silent)
    assert handles.hint_error(late) == 0
    assert [handles.take_error(late), handles.take_error(late)] == [errno.EIO, 0]
    assert handles.take_error(_open(handles)) == 0


def test_failures_that_nobody_asks_for_are_bounded() -> None:
    """The latest are kept."""
    handles = Handles()
    for number in range(1, 10_102):
        handles.failed(InodeNumber(number), errno.EIO)
    fhs = [handles.open_file(InodeNumber(number), os.O_RDWR, durable=False) for number in (101, 102, 10_101)]
    assert [handles.take_error(handles.file(fh)) for fh in fhs] == [0, errno.EIO, errno.EIO]


def test_flags_of_a_handle() -> None:
    """O_SYNC and O_DSYNC make it durable, and so does a synchronous mount."""
    handles = Handles()
    opened = [
        handles.file(handles.open_file(ONE, flags, durable=durable))
        for flags, durable in ((0, False), (os.O_DSYNC, False), (os.O_SYNC, False), (0, True))
    ]
    assert [handle.durable for handle in opened] == [False, True, True, True]
    assert handles.file(handles.open_file(ONE, os.O_APPEND, durable=False)).append


def test_directories_are_found_by_inode() -> None:
    """All handles of one directory, and no others."""
    handles = Handles()
    fh = handles.open_directory(ONE)
    handles.open_directory(InodeNumber(2))
    assert handles.directories_of(ONE) == [handles.directory(fh)]
    handles.close_directory(fh)
    assert handles.directories_of(ONE) == []


def test_who_opened_it() -> None:
    """Files and directories alike; a release is booked when it is over, so the last that was closed is known yet."""
    handles = Handles()
    file = handles.open_file(ONE, os.O_RDWR, durable=False, opener=12)
    folder = handles.open_directory(ONE, 13)
    assert [handles.opener(fh) for fh in (file, folder, 99)] == [12, 13, 0]
    handles.close_file(file)
    assert handles.opener(file) == 12
    handles.close_directory(folder)
    assert [handles.opener(fh) for fh in (file, folder)] == [0, 13]
