"""Whether two regions that have the same changes show the same: a digest of each realm, and when it may be compared.

A whole sync trusts the indices of the log; this trusts nothing but the rows. Names, kinds, owners, modes, sizes, times
of modification and extended attributes count. Bytes of files do not: they have checksums wherever they go or lie.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Final, TypeAlias

import msgspec
from blake3 import blake3

from dwd.model.ids import LogIndex
from dwd.model.inode import Inode
from dwd.model.region import RealmId, RegionId, Seen
from dwd.namespace import keys, outbox, records, region_rows, taking_over
from dwd.namespace.state import State

_BEAT_EVERY: Final = 1024  # inodes
Digests: TypeAlias = tuple[tuple[RealmId, bytes], ...]


def position(state: State) -> Seen:
    """What this region has of each; of itself, its last change."""
    last = state.store.last(*keys.table(b"F"))
    ours = state.volume.outbox_after if last is None else LogIndex(keys.number_of(last[0]))
    return (*taking_over.seen(state), (state.volume.region, ours))


def is_even(state: State, other: RegionId, its: Seen) -> bool:
    """Whether another region, at that position, has just the changes that are here of what this one is the home of."""
    me, there, here = state.volume.region, dict(its), dict(taking_over.seen(state))
    ours = there.pop(me, LogIndex(0))
    if not outbox.reaches_back(state, ours) or any(outbox.shipped(state, ours, 1, 1)):
        return False
    if not any(realm.merges and realm.home == me for realm in region_rows.realms(state).values()):
        return True
    return here.pop(other, 0) >= there.pop(other, 0) and here == there


def digests(state: State, home: RegionId, beat: Callable[[int], None]) -> Digests:
    """Of each realm of a home. Give this a state that does not change meanwhile (a snapshot)."""
    wanted = {realm.id for realm in region_rows.realms(state).values() if realm.home == home and realm.root}
    hashes: defaultdict[RealmId, blake3] = defaultdict(blake3)
    for count, (_, raw) in enumerate(state.store.range(*keys.table(b"I"))):
        if count % _BEAT_EVERY == 0:
            beat(count)
        inode = records.INODE.decode(raw)
        if inode.links and inode.realm in wanted:
            for part in _seen(state, inode):
                hashes[inode.realm].update(msgspec.msgpack.encode(part))
    return tuple((realm, hashes[realm].digest()) for realm in sorted(wanted))


def _seen(state: State, inode: Inode) -> Iterator[tuple[object, ...]]:
    yield inode.number, inode.mode, inode.links, inode.uid, inode.gid, inode.mtime, inode.size
    yield inode.device, inode.target
    if inode.xattr_bytes:
        for key, raw in state.store.range(*keys.rows_of(b"X", inode.number)):
            yield keys.xattr_name(key), records.XATTR.decode(raw).value
    if inode.is_directory:
        for key, raw in state.store.range(*keys.rows_of(b"D", inode.number)):
            yield keys.entry_name(key), records.ENTRY.decode(raw).number
