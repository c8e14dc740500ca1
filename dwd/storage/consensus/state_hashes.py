"""Detection of diverged replicas by comparing hashes of commands, outcomes and rows per log window.

A replica hashes a window only if it has applied all of it since the process started. The leader requests each window
from each replica once, when that replica has reached it. A node that takes a snapshot also compares the partial hash of
the current window, because a snapshot would propagate any divergence. If a majority agrees, a replica with a different
hash marks its data directory and terminates, because its state cannot be trusted. The other nodes report it for as long
as it is a member. Without a majority, the mismatch is only reported.

A hash has two parts. The hash of commands and outcomes is compared among all replicas. If those agree, the row hash
(`dwd.storage.consensus.row_hashes`) is compared among replicas of the same version. A verdict still requires a
majority of all members.
"""

from collections import Counter
from collections.abc import Callable, Collection
from typing import Final

import attrs
import trio
from xxhash import xxh3_128_digest

from dwd.model.errors import DwError
from dwd.model.ids import LogIndex, NodeId
from dwd.model.invariants import InvariantViolated
from dwd.ports import ReplicaCalls
from dwd.statemachine.schema.outcomes import Outcome, pack_outcome
from dwd.storage.consensus.group_status import GroupStatus
from dwd.storage.consensus.row_hashes import RowHashes, are_comparable
from dwd.system.runtime.background import run_periodic
from dwd.wire.peer_messages import hash_parts

_KEPT: Final = 128  # windows; more than the log retains, so a replica further behind gets a snapshot
_MARKS: Final = 64  # intermediate hashes per window
_MARKS_KEPT: Final = 1024
_PERIOD_S: Final = 2.0
_TIE_WAIT_S: Final = 10.0  # how long a snapshot waits for a lagging replica to decide a mismatch
_TIE_POLL_S: Final = 0.1
_INDEX_BYTES: Final = 8


@attrs.frozen
class _Tie:
    """A mismatch without a majority."""

    end: LogIndex
    digests: dict[NodeId, bytes]

    @property
    def description(self) -> str:
        details = ", ".join(f"node {node}: {digest.hex()}" for node, digest in sorted(self.digests.items()))
        return f"replicas have diverged after log entry {self.end}, and no hash has a majority: {details}"


class StateHashes:
    """The window hashes of one replica, and their comparison with other replicas."""

    def __init__(  # noqa: PLR0913 - keyword-only hooks
        self,
        entries: int,
        rows: RowHashes,
        status: GroupStatus,
        calls: ReplicaCalls,
        node_id: NodeId,
        *,
        mark: Callable[[str], None],
        diverged: Callable[[InvariantViolated], None],
    ) -> None:
        """Initialize the hasher. A window is `entries` log entries, including those that are not commands."""
        self._entries = entries
        self._mark_entries = max(1, entries // _MARKS)
        self._rows = rows
        self._status = status
        self._calls = calls
        self._node_id = node_id
        self._digest: bytes | None = None  # current window; None if its start was missed
        self._windows: dict[LogIndex, bytes] = {}  # keyed by last index
        self._marks: dict[LogIndex, bytes] = {}  # likewise
        self._compared: dict[NodeId, LogIndex] = {}  # index up to which each node has been compared
        self._divergent: dict[NodeId, LogIndex] = {}  # members that diverged from the majority, and at which index
        self._tie: _Tie | None = None
        self.mark: Final = mark  # persists this replica's divergence for its next start
        self.diverged: Final = diverged
        status.on_alone = self.forget  # a single node computes no hashes

    @property
    def problems(self) -> list[str]:
        """Descriptions of diverged members and of mismatches without a majority."""
        members = self._status.now.members.members
        stopped = (
            f"node {node} diverged from the majority of replicas at or before log entry {end} and was stopped"
            for node, end in sorted(self._divergent.items())
            if node in members
        )
        return [*stopped] if self._tie is None else [*stopped, self._tie.description]

    def forget(self) -> None:
        """Discard the current window, because the next entry will not follow the last one."""
        self._digest = None
        self._rows.forget()

    def applied(self, index: LogIndex, command: bytes, outcome: Outcome | None) -> None:
        """Add an applied entry to the hash. `outcome` is None if the entry is not a command."""
        position = index % self._entries
        if position == 1:
            self._digest = b""
        if self._digest is not None and outcome is not None:
            index_bytes = index.to_bytes(_INDEX_BYTES, "big")
            self._digest = xxh3_128_digest(b"".join((self._digest, index_bytes, command, pack_outcome(outcome))))
        if position == 0:
            self._keep(self._windows, index, _KEPT)
            self._digest = None
            self._rows.begin()
        elif position % self._mark_entries == 0:
            self._keep(self._marks, index, _MARKS_KEPT)

    def _keep(self, digests: dict[LogIndex, bytes], index: LogIndex, limit: int) -> None:
        rows = self._rows.fold()
        if self._digest is not None:
            digests[index] = self._digest and self._digest + rows  # empty before the first command
        while len(digests) > limit:
            del digests[next(iter(digests))]

    def of(self, end: LogIndex) -> bytes:
        """Return the hash of the window or mark that ends at `end`, or empty bytes if unknown."""
        return self._windows.get(end) or self._marks.get(end, b"")

    def answer(self, end: LogIndex, applied: LogIndex) -> bytes | None:
        """Return `of(end)` for another replica, or None if this replica has not applied that far."""
        return self.of(end) if end <= applied else None

    def record_verdict(self, end: LogIndex, digest: bytes, odd: Collection[NodeId]) -> None:
        """Record that the majority computed `digest` and the `odd` nodes did not. Stop if this replica differs."""
        self._divergent |= dict.fromkeys(self._status.now.members.members.intersection(odd), end)
        self._tie = None
        local_digest = self.of(end)
        if _differ(local_digest, digest):
            description = (
                f"log entries {end - (end - 1) % self._entries} to {end} produced hash {local_digest.hex()} on node "
                f"{self._node_id} but {digest.hex()} on the majority"
            )
            self.mark(description)
            self.diverged(
                InvariantViolated(f"H1: {description}: this node's state cannot be trusted; rejoin it to the cluster")
            )

    async def compare(self) -> None:
        """Periodically compare completed windows. Runs on the leader."""
        await run_periodic("replica-compare", _PERIOD_S, self._compare_windows)

    async def compare_at(self, index: LogIndex) -> bool:
        """Compare hashes up to the last mark at or before `index`, and return whether a snapshot may be taken."""
        await self._compare_windows()
        mark = LogIndex(index - index % self._mark_entries)
        deadline = trio.current_time() + _TIE_WAIT_S
        while self.of(mark) and not await self._compare(mark):
            if self._tie is None or trio.current_time() >= deadline:
                break
            await trio.sleep(_TIE_POLL_S)
        return self._node_id not in self._divergent

    @property
    def _peers(self) -> list[NodeId]:
        return sorted(self._status.now.members.members - {self._node_id})

    async def _compare_windows(self) -> None:
        if self._tie is not None and self.of(self._tie.end):
            await self._compare(self._tie.end)
        self._compared = {node: self._compared.get(node, LogIndex(0)) for node in self._peers}
        for node, compared in list(self._compared.items()):
            for end in [end for end in self._windows if end > compared]:
                if not await self._compare_with(node, end):
                    break
                self._compared[node] = end

    async def _compare_with(self, node: NodeId, end: LogIndex) -> bool:
        """Compare one window with a replica, and return whether it need not be requested again."""
        digest = await self._request_hash(node, end)
        return digest is not None and (not _differ(digest, self.of(end)) or await self._compare(end))

    async def _request_hash(self, node: NodeId, end: LogIndex) -> bytes | None:
        """Request a replica's hash. Return empty bytes if it will never have one, or None to retry later."""
        try:
            return await self._calls.state_hash(node, end)
        except DwError:
            return None

    async def _compare(self, end: LogIndex) -> bool:
        """Compare a hash across all replicas, and return whether all have replied and received any verdict."""
        replies = {self._node_id: self.of(end)} | {node: await self._request_hash(node, end) for node in self._peers}
        found = {node: digest for node, digest in replies.items() if digest}
        if self._tie is not None and self._tie.end == end:  # a replica may have stopped since it answered
            silent = {node for node, digest in replies.items() if digest is None}
            found |= {node: digest for node, digest in self._tie.digests.items() if node in silent}
        notified = not found or await self._judge(end, _contested(found, self.of(end)), len(replies))
        return notified and None not in replies.values()

    async def _judge(self, end: LogIndex, found: dict[NodeId, bytes], replicas: int) -> bool:
        """Find the replicas that differ from the majority, and return whether no notification is outstanding."""
        ((digest, votes),) = Counter(found.values()).most_common(1)
        divergent = sorted(node for node, node_digest in found.items() if node_digest != digest)
        if not divergent:
            return True
        if 2 * votes <= replicas:
            if len({found[node] for node in found.keys() - self._divergent.keys()}) > 1:  # no verdict explains it
                self._tie = _Tie(end, found)
            return True
        try:
            return await self._send_verdict(found.keys() - {self._node_id}, end, digest, divergent)
        finally:  # last, because it may terminate this process; runs even if leadership is lost
            self.record_verdict(end, digest, divergent)

    async def _send_verdict(
        self, nodes: Collection[NodeId], end: LogIndex, digest: bytes, divergent: Collection[NodeId]
    ) -> bool:
        """Send the verdict to `nodes`, and return whether all of them received it."""
        notified = True
        for node in sorted(nodes):
            try:
                await self._calls.send_state_hash(node, end, digest, divergent)
            except DwError:
                notified = False  # retried at the next comparison
        return notified


def _differ(first: bytes, second: bytes) -> bool:
    """Return whether two hashes differ in a part that can be compared."""
    (outcomes, rows), (other_outcomes, other_rows) = hash_parts(first), hash_parts(second)
    return bool(first and second) and (
        outcomes != other_outcomes or (are_comparable(rows, other_rows) and rows != other_rows)
    )


def _contested(found: dict[NodeId, bytes], local_digest: bytes) -> dict[NodeId, bytes]:
    """Return the hashes to vote on, by node: outcome hashes, or full hashes if outcomes agree and rows compare."""
    outcomes = {node: hash_parts(digest)[0] for node, digest in found.items()}
    if len(set(outcomes.values())) > 1:
        return outcomes
    _, rows = hash_parts(local_digest)
    return {node: digest for node, digest in found.items() if are_comparable(rows, hash_parts(digest)[1])} or outcomes
