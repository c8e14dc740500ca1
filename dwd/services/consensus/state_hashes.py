"""Whether all replicas made the same of the log: a hash of each window of it, of commands, outcomes and rows, compared.

A window is hashed by whoever applied all of it since the process began. The leader asks each replica for each window,
once, as that replica comes to it; and whoever copies its state asks for what the window in hand came to so far, too,
for a copy hands on what is in it. Where most members agree, whoever has another result marks its folder and ends
itself, for its state cannot be trusted; the others say so for as long as it is a member. Where there is no majority,
all that can be done is to say so.

A hash has two parts. That of commands and outcomes is compared among all; where these agree, that of the rows
(row_hashes.py) is compared among the replicas of this version, and a verdict still needs most of all members.
"""

from collections import Counter
from collections.abc import Callable, Collection
from typing import Final

from xxhash import xxh3_128_digest

from dwd.model.checks import InvariantViolated
from dwd.model.errors import DwError
from dwd.model.ids import LogIndex, NodeId
from dwd.namespace.outcomes import Outcome, pack_outcome
from dwd.ports import ReplicaCalls
from dwd.services.consensus.row_hashes import RowHashes, are_comparable
from dwd.services.consensus.standing import Standing
from dwd.services.timing.beats import next_beat
from dwd.wire.peer_messages import hash_parts

_KEPT: Final = 128  # windows: more than a log has, so whoever lags by more gets a snapshot
_MARKS: Final = 64  # in each window: what it came to so far
_MARKS_KEPT: Final = 1024
_PERIOD_S: Final = 2.0
_INDEX_BYTES: Final = 8


class StateHashes:
    """The windows of one replica."""

    def __init__(self, entries: int, rows: RowHashes, standing: Standing, calls: ReplicaCalls, me: NodeId) -> None:
        """A window is so many entries of the log, those of other kinds than commands too."""
        self._entries = entries
        self._mark_entries = max(1, entries // _MARKS)
        self._rows = rows
        self._standing = standing
        self._calls = calls
        self._me = me
        self._digest: bytes | None = None  # of the window in hand; None: its beginning was missed
        self._windows: dict[LogIndex, bytes] = {}  # by their last entry
        self._marks: dict[LogIndex, bytes] = {}  # likewise
        self._compared: dict[NodeId, LogIndex] = {}  # up to here there is nothing more to ask of each
        self._odd: dict[NodeId, LogIndex] = {}  # members that differed from most, and where
        self._undecided: list[str] = []
        self.mark: Callable[[str], None] = lambda _: None  # that this replica differs, for its next start
        self.diverged: Callable[[InvariantViolated], None] = lambda _: None
        standing.on_alone = self.forget  # nothing is hashed then

    @property
    def problems(self) -> list[str]:
        """What is to be said of the others."""
        members = self._standing.now.members.members
        ended = (
            f"node {node} made something else of the log up to entry {end} than most; it was ended"
            for node, end in sorted(self._odd.items())
            if node in members
        )
        return [*ended, *self._undecided]

    def forget(self) -> None:
        """What comes next does not follow what came last."""
        self._digest = None
        self._rows.forget()

    def applied(self, index: LogIndex, command: bytes, outcome: Outcome | None) -> None:
        """An entry was applied; without an outcome, if it was no command."""
        place = index % self._entries
        if place == 1:
            self._digest = b""
        if self._digest is not None and outcome is not None:
            at = index.to_bytes(_INDEX_BYTES, "big")
            self._digest = xxh3_128_digest(b"".join((self._digest, at, command, pack_outcome(outcome))))
        if place == 0:
            self._keep(self._windows, index, _KEPT)
            self._digest = None
            self._rows.begin()
        elif place % self._mark_entries == 0:
            self._keep(self._marks, index, _MARKS_KEPT)

    def _keep(self, digests: dict[LogIndex, bytes], index: LogIndex, most: int) -> None:
        rows = self._rows.fold()
        if self._digest is not None:
            digests[index] = self._digest and self._digest + rows  # before the first command there is nothing to say
        while len(digests) > most:
            del digests[next(iter(digests))]

    def of(self, end: LogIndex) -> bytes:
        """What the window that ends here, or has a mark here, came to; empty: not known."""
        return self._windows.get(end) or self._marks.get(end, b"")

    def answer(self, end: LogIndex, applied: LogIndex) -> bytes | None:
        """As of(), for another replica; None: this one has not come so far."""
        return self.of(end) if end <= applied else None

    def judged(self, end: LogIndex, digest: bytes, odd: Collection[NodeId]) -> None:
        """Most replicas made this of a window, and `odd` did not. If this one did not, it is at its end."""
        self._odd |= dict.fromkeys(self._standing.now.members.members.intersection(odd), end)
        self._undecided = []
        mine = self.of(end)
        if _differ(mine, digest):
            what = (
                f"entries {end - (end - 1) % self._entries} to {end} of the log came to {mine.hex()} on node "
                f"{self._me} and to {digest.hex()} on most others"
            )
            self.mark(what)
            self.diverged(InvariantViolated(f"H1: {what}: its state is not to be trusted; let it join anew"))

    async def compare(self) -> None:
        """Look at the windows that have ended, now and then: what a leader does."""
        while True:
            await next_beat(_PERIOD_S)
            await self._compare_windows()

    async def compare_at(self, index: LogIndex) -> None:
        """Look at all up to here, but for some entries before the next mark: what follows will be handed on."""
        await self._compare_windows()
        mark = LogIndex(index - index % self._mark_entries)
        if self.of(mark):
            await self._compare(mark)

    @property
    def _others(self) -> list[NodeId]:
        return sorted(self._standing.now.members.members - {self._me})

    async def _compare_windows(self) -> None:
        self._compared = {node: self._compared.get(node, LogIndex(0)) for node in self._others}
        for node, compared in list(self._compared.items()):
            for end in [end for end in self._windows if end > compared]:
                if not await self._is_settled(node, end):
                    break
                self._compared[node] = end

    async def _is_settled(self, node: NodeId, end: LogIndex) -> bool:
        """Whether there is no need to ask a replica for this window again."""
        digest = await self._ask(node, end)
        return digest is not None and (not _differ(digest, self.of(end)) or await self._compare(end))

    async def _ask(self, node: NodeId, end: LogIndex) -> bytes | None:
        """Empty: it will never know; None: it may later."""
        try:
            return await self._calls.state_hash(node, end)
        except DwError:
            return None

    async def _compare(self, end: LogIndex) -> bool:
        """Whether there is no need to look at this again: all have said what they know, and were told who differs."""
        said = {self._me: self.of(end)} | {node: await self._ask(node, end) for node in self._others}
        found = {node: digest for node, digest in said.items() if digest}
        told = not found or await self._judge(end, _contested(found, self.of(end)), len(said))
        return told and None not in said.values()

    async def _judge(self, end: LogIndex, found: dict[NodeId, bytes], replicas: int) -> bool:
        """Whether those who differ know it."""
        ((digest, votes),) = Counter(found.values()).most_common(1)
        odd = sorted(node for node, made in found.items() if made != digest)
        if not odd:
            return True
        if 2 * votes <= replicas:
            what = ", ".join(f"node {node}: {made.hex()}" for node, made in sorted(found.items()))
            self._undecided = [f"replicas differ after entry {end} of the log, and none has a majority: {what}"]
            return True
        try:
            return await self._tell(found.keys() - {self._me}, end, digest, odd)
        finally:  # last, for it may be the end of this process; also when the lead is lost meanwhile
            self.judged(end, digest, odd)

    async def _tell(self, nodes: Collection[NodeId], end: LogIndex, digest: bytes, odd: Collection[NodeId]) -> bool:
        """Whether all of them have heard the verdict."""
        told = True
        for node in sorted(nodes):
            try:
                await self._calls.tell_state_hash(node, end, digest, odd)
            except DwError:
                told = False  # it is, at the next comparison
        return told


def _differ(one: bytes, other: bytes) -> bool:
    """In a part that both know."""
    (outcomes, rows), (other_outcomes, other_rows) = hash_parts(one), hash_parts(other)
    return bool(one and other) and (
        outcomes != other_outcomes or (are_comparable(rows, other_rows) and rows != other_rows)
    )


def _contested(found: dict[NodeId, bytes], mine: bytes) -> dict[NodeId, bytes]:
    """What is voted on, and by whom: commands and outcomes, unless all agree on these and rows can be compared."""
    outcomes = {node: hash_parts(digest)[0] for node, digest in found.items()}
    if len(set(outcomes.values())) > 1:
        return outcomes
    _, rows = hash_parts(mine)
    return {node: digest for node, digest in found.items() if are_comparable(rows, hash_parts(digest)[1])} or outcomes
