"""What it costs to cut a file of many extents."""

from collections.abc import Iterator

import pytest

from dwd.statemachine.namespace import files
from dwd.statemachine.schema.commands import SetAttributes
from tests.unit.statemachine.volume import Volume


def test_a_truncation_does_not_look_again_where_it_has_removed(volume: Volume, monkeypatch: pytest.MonkeyPatch) -> None:
    """The real store walks over removed rows until it is flushed, so that took quadratic time (generic/074)."""
    number = volume.make(b"file").number
    for place in range(50):
        volume.write(number, 2 * place, b"x")
    real, seen = volume.store.range, [b""]

    def watched(start: bytes, end: bytes, limit: int = 0) -> Iterator[tuple[bytes, bytes]]:
        assert start > seen[-1]
        for key, value in real(start, end, limit):
            seen.append(key)
            yield key, value

    with monkeypatch.context() as patch:
        patch.setattr(files, "_PAGE_ROWS", 4)
        patch.setattr(volume.store, "range", watched)
        volume.do(SetAttributes(number=number, size=1))
    assert (len(seen), volume.state.inode(number).allocated) == (50, 1)
