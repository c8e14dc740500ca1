"""Where a mount differs from a local disk by decision: each with its reason, and each still so.

What is not here must not differ: tests/mount/test_twins.py. Not compared at all, for they are a file system's own
affair: inode numbers, size of a directory, st_blocks, st_blksize, order of a listing, by how much a time moves.
"""

import os
import stat
from typing import Final

import attrs
import pytest

from tests.mount.twin_actor import ROOT
from tests.mount.twin_calls import Answer, Call
from tests.mount.twins import Pair
from tests.mount.volume import Volume

pytestmark = [
    pytest.mark.disk,
    pytest.mark.mount,
    pytest.mark.skipif(os.getuid() != 0, reason="only root can be somebody else"),
]

_COLLAPSE_RANGE: Final = 0x08
_OPEN: Final = Call("open", (b"f", os.O_RDWR | os.O_CREAT, 0o644, 1))


@attrs.frozen
class Decided:
    """A call that has another answer here."""

    why: str
    before: tuple[Call, ...]
    call: Call
    ours: object  # the value, or the errno's name
    theirs: object


_DECIDED: Final = [
    Decided(
        "fallocate cannot collapse or insert a range",
        (_OPEN, Call("ftruncate", (1, 1 << 20))), Call("fallocate", (1, _COLLAPSE_RANGE, 0, 4096)), "ENOTSUP", None,
    ),
    Decided(
        "holes have byte granularity; ext4 rounds them to blocks",
        (_OPEN, Call("ftruncate", (1, 1 << 20)), Call("pwrite", (1, (1, 10), 0))),
        Call("lseek", (1, 0, os.SEEK_HOLE)), 10, 4096,
    ),
    Decided(
        "the kernel does not say who writes: setuid goes with a write by anybody, root too",
        (_OPEN, Call("fchmod", (1, 0o4755)), Call("write as root", (1, (1, 10)))), Call("fstat", (1,)),
        ("-rwxr-xr-x", 1, 10, 0, 0, 0), ("-rwsr-xr-x", 1, 10, 0, 0, 0),
    ),
    Decided(
        "an extended attribute that is set is a change (ctime), though its value be the same; ext4 looks",
        (_OPEN, Call("setxattr", (b"f", "user.a", b"v", 0, True))),
        Call("setxattr", (b"f", "user.a", b"v", 0, True), (b"f",)), ("c",), ("",),
    ),
    Decided(
        "an attribute may have what Linux allows, 64 KiB; ext4 has a block for all of an inode",
        (_OPEN,), Call("setxattr", (b"f", "user.a", b"v" * 65_536, 0, True)), None, "ENOSPC",
    ),
    Decided(
        "bytes go through memory of our own, so O_DIRECT asks for no alignment",
        (Call("make", (b"f",)), Call("open", (b"f", os.O_RDWR | os.O_DIRECT, 0, 1))),
        Call("pwrite", (1, (1, 10), 3)), 10, "EINVAL",
    ),
    Decided(
        "the kernel keeps a fifo's bytes and times to itself, and writes the times only where no FUSE file system is",
        (Call("mknod", (b"p", stat.S_IFIFO | 0o644, 0)), Call("open", (b"p", os.O_RDWR, 0, 1))),
        Call("write", (1, (1, 10)), (b"p",)), ("",), ("mc",),
    ),
]  # fmt: skip


@pytest.mark.parametrize("one", _DECIDED, ids=lambda one: one.call.name)
def test_a_difference_is_as_it_was_decided(one: Decided, pair: tuple[Volume, Pair]) -> None:
    """One that is gone has no place in the list; one that is another than the list says is no decision."""
    _, twins = pair
    twins.begin()
    for call in one.before:
        assert not [answer.failed for answer in twins.actor.perform(ROOT, call) if answer.failed]
    said = [_said(one.call, answer) for answer in twins.actor.perform(ROOT, one.call)]
    assert said == [one.ours, one.theirs], one.why


def _said(call: Call, answer: Answer) -> object:
    """The errno, or the value, or which times moved where that is looked at."""
    return answer.failed or (answer.moved if call.watched else answer.value)
