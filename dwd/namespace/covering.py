"""Promised bytes in whose place missing ones were laid: they are kept, for that write may never come (ADR 31).

Rules: table c has them as the extents that they were, and each lies under missing bytes. They count as living in their
segments. Whatever ends those missing bytes, but for others that are missing, ends these, too. Nobody reads them, until
a new home writes them anew (uncovering.py).
"""

from collections.abc import Iterator

from msgspec.structs import replace

from dwd.model.ids import InodeNumber
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.segment import Extent
from dwd.namespace import keys, records, region_rows
from dwd.namespace.realms import is_promised
from dwd.namespace.sessions import WITH_COVERING, all_apply_as
from dwd.namespace.state import State


def is_wanted(state: State, number: InodeNumber) -> bool:
    """Whether missing bytes that are laid in a file cover what stands there."""
    realm = region_rows.realms(state).get(region_rows.realm_of(state, number))
    return realm is not None and is_promised(realm) and all_apply_as(state, WITH_COVERING)


def is_any(state: State) -> bool:
    """Whether some are kept in this region."""
    return any(state.store.range(*keys.table(b"c"), 1))


def covered(state: State, number: InodeNumber, start: int, end: int, limit: int = 0) -> Iterator[tuple[int, Extent]]:
    """Those of a file that begin in [start, end), with their offsets."""
    for key, raw in state.store.range(keys.covered(number, start), keys.covered(number, end), limit):
        yield keys.extent_offset(key), records.EXTENT.decode(raw)


def keep(state: State, number: InodeNumber, offset: int, extent: Extent) -> None:
    """Put one where none is."""
    state.put(keys.covered(number, offset), records.EXTENT.encode(replace(extent, changed=state.index)))


def take_out(state: State, number: InodeNumber, start: int, end: int) -> list[Extent]:
    """Keep none in [start, end) of a file; returns the parts that went."""
    before = state.store.last(keys.covered(number, max(0, start - SEGMENT_BYTES_MAX)), keys.covered(number, start))
    gone: list[Extent] = []
    for offset, extent in list(covered(state, number, keys.extent_offset(before[0]) if before else start, end)):
        stop = offset + extent.length
        first, last = max(offset, start), min(stop, end)
        if first >= last:
            continue
        state.delete(keys.covered(number, offset))
        if offset < first:
            keep(state, number, offset, extent.part(0, first - offset))
        if last < stop:
            keep(state, number, last, extent.part(last - offset, stop - last))
        gone.append(extent.part(first - offset, last - first))
    return gone
