"""A file that is open stays; but not where another region's word takes it away, as a replaced home's files are."""

import errno
import os

import pytest
from trio.testing import MockClock

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT
from dwd.statemachine.schema.commands import Reap, Unlink
from tests.unit.dwfs.engine.conftest import World


async def test_fsync_does_not_answer_for_bytes_that_went_nowhere(world: World, autojump_clock: MockClock) -> None:
    """The log drops those of a file that it does not have, and stores the others that came with them."""
    (made, fh), (other, other_fh) = [await world.open(name, os.O_WRONLY) for name in (b"file", b"other")]
    world.client.volume.do(Unlink(ROOT, b"file"))
    world.client.volume.do(Reap((made.number,)))
    for one in (fh, other_fh):
        await world.files.write(one, 0, b"bytes")
    await world.flusher.drain()
    with pytest.raises(NamespaceRefusal) as refused:
        await world.files.fsync(fh)
    assert refused.value.number == errno.ESTALE
    await world.files.fsync(other_fh)
    assert world.stored(other.number) == b"bytes"
