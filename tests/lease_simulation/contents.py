"""Whether the bytes and sizes that programs saw are those of one file system.

A write counts from its close, and until then may be seen or not. So an answer is right if something put it there that
began before the answer came, and nothing had wholly followed that when it was asked for (Lamport's regular register).
Facts: what is in a `slot` of a file, and whether the file `reaches` into it. Of a file without a name nothing is said.
"""

import errno
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Final

import attrs

from dwd.model.ids import SessionId
from dwd.statemachine.namespace.leases import LEASED
from dwd.statemachine.schema.commands import Rename, SetAttributes, StoreData, Unlink
from dwd.statemachine.schema.outcomes import Done, Refused
from tests.lease_simulation.history import NEVER, SLOT_BYTES, SLOTS, Deed, Fact, Forbidden, History, Move, Value


@attrs.frozen
class _Put:
    value: Value
    began: int
    ended: int  # what begins later follows it; NEVER: it need not have happened
    counts: int  # from when on it must be seen: later than it ended if its mount was fenced with it
    by: Deed | None


_EMPTY: Final = _Put(0, 0, 0, 0, None)


class Contents:
    """Of all files of a history."""

    FACTS: Final = ("slot", "reaches")

    def __init__(
        self, history: History, lost: Collection[Deed], ends: Mapping[SessionId, list[int]], orphaned: Mapping[int, int]
    ) -> None:
        """`ends`: when a mount was killed, or fenced. `orphaned`: from when on a file may have no name."""
        self._history = history
        self._lost = lost
        self._ends = ends
        self._orphaned = orphaned
        self._stored, self._refused = _logged(history, Done), _logged(history, Refused)
        self._puts: dict[Fact, list[_Put]] = defaultdict(lambda: [_EMPTY])
        for deed in history.deeds:
            if deed.slot is not None:
                self._note_write(deed, deed.slot)
            elif isinstance(deed.operation, SetAttributes) and deed.operation.size is not None:
                ended = deed.ended if deed.has_succeeded and deed not in lost else NEVER
                self._note_truncation(deed, deed.operation.size // SLOT_BYTES, ended)

    def check(self, deeds: list[Deed]) -> None:
        """Raises Forbidden."""
        for deed in deeds:
            for fact, value in deed.seen.items():
                if fact[0] not in self.FACTS or self._orphaned.get(fact[1], NEVER) < deed.ended:
                    continue
                puts = self._puts[fact]
                last = max((put for put in puts if put.counts < deed.began), key=lambda put: put.began)
                if not any(put.value == value and put.began < deed.ended and put.ended >= last.began for put in puts):
                    raise Forbidden(f"stale or wrong bytes: {deed} saw {fact} as {value!r}, after {last.by}")

    def check_move(self, move: Move) -> None:
        """What its mount had written to the file and closed is in the log before it. Raises Forbidden.

        Not so for a free name, if the mount is alone or the bytes are lost; nor if an fsync has told of their loss.
        """
        rename = move.deed
        if move.number != rename.numbers[2] or (rename.is_alone and not move.replaces):
            return  # it is another file than the kernel had found, or no old one is at stake
        own = [one for one in self._history.deeds if one.session == rename.session and one.numbers[0] == move.number]
        own = [one for one in own if one.began < move.moment]
        for write in (one for one in own if one.slot is not None and one.has_succeeded and one.ended < rename.began):
            stored = self._stored.get(write.began, NEVER)
            if stored < move.moment:
                self._history.reached["renames behind bytes held back"] += rename.began < stored
                continue
            is_void = self._seemed_removed(write, write.ended) or any(_voids(one, write) for one in own)
            is_lost = self._refused.get(write.began, NEVER) < move.moment or self._seemed_removed(write, rename.began)
            is_told = any(one.is_sync and one.errno == errno.EIO and one.ended > write.began for one in own)
            if not (is_void or (is_lost and (is_told or not move.replaces))):
                raise Forbidden(f"renamed without its bytes: {rename} is in the log, and {write} is not before it")

    def _note_write(self, deed: Deed, slot: int) -> None:
        reached, number = self._history.reached, deed.numbers[0]
        reached["closes held back"] += deed.is_held_back
        stored = self._stored.get(deed.began, NEVER)
        is_cut_off = any(deed.began < end < stored for end in self._ends.get(deed.session, ()))
        ended = counts = deed.ended if deed.has_succeeded else NEVER
        if is_cut_off and (deed.is_held_back or self._seemed_removed(deed, deed.ended)) and not deed.is_synced:
            reached["writes lost" if stored == NEVER else "writes that landed late"] += 1
            ended, counts = NEVER if stored == NEVER else ended, max(ended, stored)
        self._puts["slot", number, slot].append(_Put(deed.began, deed.began, ended, counts, deed))
        for before in range(slot + 1):
            self._puts["reaches", number, before].append(_Put(True, deed.began, ended, counts, deed))

    def _seemed_removed(self, write: Deed, until: int) -> bool:
        """Whether its mount may have taken the file's last name by then, by a change that is lost: that drops bytes."""
        removals = (one for one in self._lost if isinstance(one.operation, Unlink | Rename) and one.began < until)
        return any(one.session == write.session and write.numbers[0] in one.numbers for one in removals)

    def _note_truncation(self, deed: Deed, slots: int, ended: int) -> None:
        for slot in range(SLOTS):
            self._puts["reaches", deed.numbers[0], slot].append(_Put(slot < slots, deed.began, ended, ended, deed))
            if slot >= slots:
                self._puts["slot", deed.numbers[0], slot].append(_Put(0, deed.began, ended, ended, deed))


def _voids(later: Deed, write: Deed) -> bool:
    """Whether it may have covered or cut off the bytes of a write before they were sent."""
    size = later.operation.size if isinstance(later.operation, SetAttributes) else None
    is_cut = size is not None and write.slot is not None and size <= write.slot * SLOT_BYTES
    return later is not write and later.ended > write.began and (is_cut or later.slot == write.slot)


def _logged(history: History, outcome: type[Done | Refused]) -> dict[int, int]:
    """When the log took the bytes of each write, or refused them."""
    stored: dict[int, int] = {}
    for entry in history.log:
        store = entry.command.operation
        if isinstance(store, StoreData) and isinstance(entry.outcome, outcome) and entry.outcome != LEASED:
            data = b"".join(raw for file in store.files for _, raw in file.inline)
            for at in range(0, len(data), SLOT_BYTES):
                stored.setdefault(int.from_bytes(data[at : at + SLOT_BYTES]), entry.moment)
    return stored
