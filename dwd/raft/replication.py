"""Log replication on the leader: bringing followers up to date and tracking what a quorum has."""

from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import Final

from dwd.model.ids import LogIndex, NodeId, Term
from dwd.model.invariants import invariant
from dwd.model.units import MIB
from dwd.raft.log import ENTRY_OVERHEAD_BYTES, RaftLog
from dwd.raft.pacing import BATCH_ENTRIES, Pacing
from dwd.raft.progress import Progress, ProgressState
from dwd.raft.quorum import Outcome, Voters
from dwd.raft.types import Append, AppendReply, Grant, Heartbeat, InstallSnapshot, Message

APPEND_BYTES_MAX: Final = 1 * MIB  # per message, and per entry
SNAPSHOTS_AT_ONCE_MAX: Final = 2  # further followers that need a snapshot wait
_NO_GRANTS: Final[Mapping[NodeId, Grant]] = MappingProxyType({})
_NO_RECALLS: Final[Mapping[NodeId, int]] = MappingProxyType({})


class Replication:
    """The replication state of all followers for one term. Messages go to the node's outbox."""

    def __init__(self, node: NodeId, term: Term, log: RaftLog, outbox: list[Message]) -> None:
        self._id = node
        self._term = term
        self._log = log
        self._outbox = outbox
        self._progress: dict[NodeId, Progress] = {}
        self._quorum: Voters = log.membership.quorum
        self._awaited_by_all = LogIndex(0)  # the last entry whose commit all followers are waiting for
        self._awaited: dict[NodeId, LogIndex] = {}  # the same, for individual followers
        self._announced = LogIndex(0)  # the commit index that the last heartbeats announced to all followers
        self.snapshot_wanted = False  # a follower needs a snapshot, and the offered one is missing or too old
        self.pacing = Pacing()
        self.reconfigured()

    @property
    def progress(self) -> Mapping[NodeId, Progress]:
        """The replication progress of each follower."""
        return self._progress

    @property
    def quorum(self) -> Voters:
        """The current voter sets."""
        return self._quorum

    def reconfigured(self) -> None:
        """Start tracking new members and stop tracking removed ones, after a membership change."""
        membership = self._log.membership
        self._quorum = membership.quorum
        next_index = LogIndex(self._log.last_index + 1)
        old = self._progress
        self._progress = {node: old.get(node) or Progress(next_index) for node in membership.others}
        self._awaited = {node: index for node, index in self._awaited.items() if node in self._progress}
        self.pace(self.pacing.due)

    def pace(self, idle: Collection[NodeId]) -> None:
        """Serve those of these nodes that do not vote at a slower pace, and all others promptly."""
        votes = self._log.membership.current.votes
        self.pacing.select(node for node in idle if node in self._progress and not votes(node))

    def catch_up(self, node: NodeId) -> None:
        """Send a paced learner the committed entries now, because it is waiting for one."""
        if node in self.pacing.due:
            self._awaited[node] = max(self._awaited.get(node, LogIndex(0)), self._log.committed)
            self._send(node, self._progress[node])

    def tick(self) -> None:
        """Advance by one tick."""
        self.pacing.tick()
        for progress in self._progress.values():
            progress.tick()

    def broadcast(self) -> None:
        """Send each follower its missing entries, as far as flow control allows."""
        for node, progress in self._progress.items():
            self._send_pending(node, progress)

    def send_heartbeats(
        self, read_round: int, grants: Mapping[NodeId, Grant] = _NO_GRANTS, recalls: Mapping[NodeId, int] = _NO_RECALLS
    ) -> None:
        """Send each follower a heartbeat, with the commit index capped at that follower's match index."""
        for node, progress in self._progress.items():
            if not self.pacing.take_heartbeat(node):
                continue
            commit = min(progress.match, self._log.committed)
            lease = (grants.get(node), recalls.get(node, 0))
            self._outbox.append(Heartbeat(self._id, node, self._term, commit, read_round, *lease))
        self._announced = min(self.reached_by_all, self._log.committed)

    def has_active_quorum(self) -> bool:
        """Return whether a quorum has been heard from since the last call."""
        active = {node: progress.recently_active for node, progress in self._progress.items()}
        for progress in self._progress.values():
            progress.recently_active = False
        return self._quorum.outcome({**active, self._id: True}) is Outcome.WON

    def on_append_reply(self, reply: AppendReply) -> bool:
        """Handle an append reply, and return whether the follower's match index advanced."""
        progress = self._progress[reply.sender]
        progress.recently_active = True
        if reply.accepted:
            invariant(reply.index <= self._log.last_index, "R19", (reply, self._log.last_index))
            return progress.accepted(reply.index, self._log.base_index)
        retry_from, _ = self._log.last_not_after(reply.hint_index, reply.hint_term)
        if progress.rejected(reply.index, retry_from):
            self._send(reply.sender, progress)
        return False

    def on_heartbeat_reply(self, node: NodeId) -> None:
        """Handle a heartbeat reply. Resend if the follower is behind, since messages may have been lost."""
        progress = self._progress[node]
        progress.on_heartbeat_reply()
        if progress.match < self._log.last_index or progress.state is ProgressState.PROBE:
            self._send(node, progress)

    @property
    def reached_by_all(self) -> LogIndex:
        """The highest index that every follower is known to have, except the paced ones."""
        matches = (progress.match for node, progress in self._progress.items() if node not in self.pacing.due)
        return min(matches, default=self._log.last_index)

    @property
    def is_level(self) -> bool:
        """Whether every follower has the whole log, and a heartbeat has since announced it as committed."""
        return self._announced == self._log.last_index == self.reached_by_all

    @property
    def reached(self) -> LogIndex:
        """The highest index that a quorum has on disk."""
        if not self._progress:
            return self._log.written
        match = {node: progress.match for node, progress in self._progress.items()}
        match[self._id] = self._log.written
        return self._quorum.committed(match)

    def awaited_by(self, nodes: Collection[NodeId] | None, index: LogIndex) -> None:
        """Record that these followers (all, if None) are waiting for an entry to be committed."""
        if nodes is None:
            self._awaited_by_all = index
        else:
            self._awaited.update((node, index) for node in nodes if node in self._progress)

    def commit(self, index: LogIndex, readers: Collection[NodeId]) -> bool:
        """Advance the commit index to `index`, which a quorum has reached. Return whether it advanced.

        Waiting followers and lease holders are notified immediately. The others learn of it with the next append or the
        next tick's heartbeat, because a notification costs them as much as an append.

        Only an entry of the current term is committed this way; one from an older term could still be replaced.
        """
        before = self._log.committed
        if index <= before or self._log.term(index) != self._term:
            return False
        self._log.commit_to(index)
        for node, progress in self._progress.items():
            if node in self.pacing.due and self._awaited.get(node, 0) <= before:
                continue
            if max(self._awaited_by_all, self._awaited.get(node, 0)) > before or node in readers:
                self._send(node, progress)
            else:
                self._send_pending(node, progress)
        return True

    def send_pending(self, node: NodeId) -> None:
        """Send one follower its missing entries, as far as flow control allows."""
        self._send_pending(node, self._progress[node])

    def offered(self) -> None:
        """Note that a newer snapshot is available for followers."""
        self.snapshot_wanted = False

    def report_snapshot(self, node: NodeId, *, ok: bool) -> None:
        """Record whether a snapshot's content was delivered to a follower."""
        if node in self._progress:
            self._progress[node].snapshot_ended(ok=ok)

    def report_unreachable(self, node: NodeId) -> None:
        """Record that a message to a follower could not be sent."""
        if node in self._progress:
            self._progress[node].unreachable()

    def _send_pending(self, node: NodeId, progress: Progress) -> None:
        if node in self.pacing.due and progress.next > max(
            self._log.last_index - BATCH_ENTRIES, self._awaited.get(node, 0)
        ):
            return
        while progress.next <= self._log.last_index and not progress.paused:
            self._send(node, progress)

    def _send(self, node: NodeId, progress: Progress) -> None:
        if progress.paused:
            return
        previous = LogIndex(progress.next - 1)
        term = self._log.term(previous)
        if term is None:
            self._send_snapshot(node, progress)
            return
        entries = tuple(self._log.slice(progress.next, self._log.last_index, APPEND_BYTES_MAX))
        self._outbox.append(Append(self._id, node, self._term, previous, term, entries, self._log.committed))
        size = sum(len(entry.data) + ENTRY_OVERHEAD_BYTES for entry in entries)
        progress.sent(LogIndex(previous + len(entries)), size)

    def _send_snapshot(self, node: NodeId, progress: Progress) -> None:
        """Offer a snapshot to a follower that needs entries which have been compacted."""
        offered = self._log.offered
        if offered is None or offered.index < self._log.base_index:
            self.snapshot_wanted = True
            progress.wait()
            return
        in_flight = sum(other.state is ProgressState.SNAPSHOT for other in self._progress.values())
        if in_flight >= SNAPSHOTS_AT_ONCE_MAX:
            progress.wait()
            return
        progress.snapshot_sent(offered.index)
        self._outbox.append(InstallSnapshot(self._id, node, self._term, offered))
