"""Bytes that are taken from our own bricks instead of the link are the right ones, or none."""

from typing import TYPE_CHECKING, cast

import pytest
from blake3 import blake3
from msgspec.structs import replace

from dwd.geo.replication.dedup import DedupIndex
from dwd.model.ids import ROOT
from dwd.model.protection import Protection
from dwd.model.units import KIB
from dwd.statemachine.schema.commands import FileData, Reap, StoreData, Unlink
from tests.unit.fixtures.fakes import MemorySegments
from tests.unit.statemachine.volume import Volume

if TYPE_CHECKING:
    from dwd.segments.segments import Segments


@pytest.mark.parametrize("harm", ["none", "other bytes", "lost", "removed", "another length"])
async def test_what_is_not_as_its_digest_says_is_fetched(harm: str) -> None:
    """Whatever has become of ours since it was noted."""
    volume, content = Volume(), b"x" * 256 * KIB
    ours = replace(volume.segment(content), descriptor=blake3(content).digest())
    volume.do(StoreData(ours, (FileData(volume.make(b"file").number, ((0, len(content), 0),)),)))
    segments = MemorySegments(volume, Protection(1, 0))
    known = DedupIndex(volume.state, cast("Segments", segments))
    await known.look_through()
    if harm == "other bytes":
        volume.written[ours.id] = b"y" + content[1:]
    elif harm == "lost":
        segments.lost.add(ours.id)
    elif harm == "removed":
        volume.do(Reap(volume.do(Unlink(ROOT, b"file")).orphans))
    theirs = replace(ours, length=ours.length + (harm == "another length"))
    assert await known.read(theirs) == (content if harm == "none" else None)
