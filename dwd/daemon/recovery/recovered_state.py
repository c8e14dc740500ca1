"""The changes that turn a restored state into that of a volume with one node, consistent with its bricks."""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

import attrs
import msgspec
from msgspec.structs import replace

from dwd.cluster.node_operations import DRAINED_WITH_NODE
from dwd.codec.superblock import Superblock
from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.bitmaps import encode_bitmap
from dwd.model.buckets import NO_NODE, ONE_OBJECT
from dwd.model.cluster import NodeAdminState
from dwd.model.cluster_version import BRICK_INDEX
from dwd.model.errors import VolumeMismatch
from dwd.model.ids import NO_BRICK, BrickId, Epoch, InodeNumber, LogIndex, NodeId, ShardIndex
from dwd.model.segment import Segment
from dwd.model.topology import BrickAdminState, default_domain
from dwd.placement.loss_analysis import SegmentCondition
from dwd.raft.types import Entry, EntryKind
from dwd.statemachine.apply import apply
from dwd.statemachine.namespace.sessions import close_session
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.commands import CloseSession, decode_command
from dwd.statemachine.schema.repair_commands import QueueChange, ShardQueue
from dwd.statemachine.schema.shard_queue_rows import change_queue
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.buckets import DOCUMENT_KIND, BucketLocation, present_bucket, present_bucket_url
from dwd.storage.bricks.io.shard_survey import ShardSurvey
from dwd.storage.maintenance.loss_impact import expose, loss_classifier
from dwd.storage.metastore.sqlite_store import SqliteStore

# Lost changes may have used numbers that absent bricks, former members or mounts still hold.
_EPOCHS_SKIPPED: Final = 1024
_INODES_SKIPPED: Final = 1 << 24
_PENDING_ROWS_MAX: Final = 40_000


@attrs.define(eq=False)
class RecoveredState:
    """A scratch copy of the state store that is being prepared for service."""

    store: SqliteStore
    node: NodeId
    state: State = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        """Open the state."""
        self.state = State(self.store)

    def replay(self, entries: Iterable[Entry]) -> int | None:
        """Apply log entries, committed or not, and return the time of the last command, if any."""
        last = None
        for entry in entries:
            if entry.kind is EntryKind.COMMAND:
                command = decode_command(entry.data)
                apply(self.state, entry.index, command)
                last = command.time
            self.store.mark_applied(entry.index)
            self.flush_if_full(entry.index)
        return last

    def flush_if_full(self, index: LogIndex) -> None:
        """Flush if many changed rows are in memory."""
        if self.store.pending_rows > _PENDING_ROWS_MAX:
            self.flush(index)

    def flush(self, index: LogIndex) -> None:
        """Write all changes durably, as the state at `index`. Raises StoreFailed."""
        self.store.mark_applied(index)
        if self.store.begin_flush():
            self.store.write_flush()
            self.store.end_flush()

    def remove_peers(self) -> None:
        """Remove the other nodes and their bricks, and return this node to service if it was leaving."""
        state = self.state
        for node in [node for node in state.nodes() if node.is_present]:
            admin_state = NodeAdminState.ACTIVE if node.id == self.node else NodeAdminState.REMOVED
            if admin_state is not node.admin_state:
                state.put_node(replace(node, changed=state.index, admin_state=admin_state, since=state.time))
        for brick in list(state.bricks()):
            if brick.node not in {self.node, NO_NODE}:
                self._set_admin_state(brick.id, BrickAdminState.REMOVED, "its node was removed by `dwd recover`")
            elif brick.admin_state is BrickAdminState.DRAINING and brick.note == DRAINED_WITH_NODE:
                self._set_admin_state(brick.id, BrickAdminState.ACTIVE, "")

    def forget_authority(self) -> None:
        """Delete the join tokens and the rotation record, which refer to the previous CA."""
        for key in [keys.CA_ROTATION, *(key for key, _ in self.state.tokens())]:
            self.state.delete(key)

    def close_sessions(self, *, keep_own: bool) -> None:
        """Close sessions, which ends their leases and locks."""
        for session, record in list(self.state.sessions()):
            if not (keep_own and record.node in {0, self.node}):
                close_session(self.state, CloseSession(session))
        for session, _ in list(self.state.sessions(suspended=True)):
            close_session(self.state, CloseSession(session))

    def match_bricks(self, identity: VolumeIdentity, found: Mapping[BrickId, Superblock]) -> None:
        """Record the bricks that were replaced, removed or taken over since this state."""
        state, listed = self.state, {location.id for location in identity.bricks}
        own = state.find_node(self.node)
        domain = (default_domain(self.node) if own is None else own.domain).text
        for brick in [brick for brick in state.bricks() if brick.node != NO_NODE]:
            superblock = found.get(brick.id)
            if brick.id not in listed:
                self._set_admin_state(brick.id, BrickAdminState.REMOVED, "it was absent at `dwd recover`")
            elif superblock is not None and (brick.node != self.node or brick.uuid != superblock.uuid):
                moved = brick if brick.node == self.node else replace(brick, node=self.node, domain=domain)
                state.put_brick(replace(moved, changed=state.index, uuid=superblock.uuid))
                self._set_admin_state(brick.id, BrickAdminState.ACTIVE, "")

    def bucket_url(self) -> str | None:
        """Return the URL of the state's bucket brick, if it has one."""
        return present_bucket_url(self.state)

    def match_bucket(self, url: str, superblock: Superblock) -> None:
        """Record a bucket brick's URL, which differs for a copy of the bucket, and its UUID. Raises VolumeMismatch."""
        state, record = self.state, present_bucket(self.state)
        if record is None or record.id != superblock.brick:
            raise VolumeMismatch(f"{url} is not a brick of the newest state of the volume; omit it")
        state.put_brick(replace(record, changed=state.index, uuid=superblock.uuid))
        location = records.DocumentRecord(state.index, msgspec.json.encode(BucketLocation(url)))
        state.put(keys.document(DOCUMENT_KIND, str(record.id)), records.DOCUMENT.encode(location))

    def _set_admin_state(self, number: BrickId, admin_state: BrickAdminState, note: str) -> None:
        state, brick = self.state, self.state.find_brick(number)
        if brick is not None and brick.admin_state is not admin_state:
            state.put_brick(replace(brick, changed=state.index, admin_state=admin_state, note=note, since=state.time))

    def follow_migration(self, survey: ShardSurvey) -> None:
        """Record the segments that have moved between the disks and the bucket since this state."""
        if survey.bucket is None:
            return
        for segment in self.state.segments(b"S"):
            if survey.bucket.holds(segment.id):
                if segment.in_bucket or len(_missing(survey, segment)) <= segment.protection.m:
                    continue
                mode, bricks = ONE_OBJECT, [survey.bucket.brick]
            elif segment.in_bucket and (found := survey.protection_on_disks(segment.id, segment.digest)):
                mode, bricks = found, [NO_BRICK] * found.width  # follow_moved_shards() finds them
            else:
                continue
            wanted = None if segment.meant == mode else segment.meant
            self.state.put_segment(replace(segment, protection=mode, wanted=wanted, bricks=tuple(bricks)))

    def follow_moved_shards(self, survey: ShardSurvey) -> None:
        """Record the shards that have moved to another brick since this state; a sweep would delete them."""
        lacking = set[BrickId]()
        for segment in self.state.segments(b"S"):
            bricks = list(segment.bricks)
            missing = _missing(survey, segment)
            holders = {i: [b for b in survey.bricks if survey.holds(b, segment.id, i)] for i in missing}
            for index in (index for index in missing if holders[index]):
                taken = {brick for i, brick in enumerate(bricks) if i not in missing or brick != segment.bricks[i]}
                if (found := next((brick for brick in holders[index] if brick not in taken), None)) is not None:
                    bricks = [NO_BRICK if brick == found else brick for brick in bricks]
                    bricks[index] = found
            if tuple(bricks) != segment.bricks:
                self.state.put_segment(replace(segment, bricks=tuple(bricks)))
            lacking.update(bricks[index] for index in missing if bricks[index] == segment.bricks[index])
        self._request_comparisons(lacking)

    def _request_comparisons(self, lacking: Collection[BrickId]) -> None:
        """Have the healer list these bricks, because on a large volume it would only sample them."""
        state = self.state
        for brick in list(state.bricks()) if state.version >= BRICK_INDEX else ():
            if brick.id in lacking and brick.admin_state is not BrickAdminState.REMOVED:
                flag = QueueChange(ShardQueue.UNCOMPARED, brick.id, 0, 0, encode_bitmap(1), is_added=True)
                change_queue(state.all_rows, flag, state.index)

    def skip_used_numbers(self, highest_epoch: Epoch) -> None:
        """Advance the epoch and the inode counter past anything that lost changes may have used."""
        volume = self.state.volume
        volume.epoch = Epoch(max(volume.epoch, highest_epoch) + _EPOCHS_SKIPPED)
        volume.next_number = InodeNumber(volume.next_number + _INODES_SKIPPED)
        self.state.put_volume()

    def damaged_files(self, survey: ShardSurvey, limit: int) -> tuple[int, tuple[str, ...], tuple[str, ...]]:
        """Return the number of files whose data the bricks cannot supply, up to `limit` paths, and such snapshots."""
        impact = expose(
            self.state, loss_classifier((), lambda segment: _missing(survey, segment)), limit, lambda _: None
        )
        rows = (row for row in impact.rows if row.fate == SegmentCondition.UNREADABLE.value)
        return next(((row.files, tuple(sorted(row.some)), row.snapshots) for row in rows), (0, (), ()))


def _missing(survey: ShardSurvey, segment: Segment) -> Collection[ShardIndex]:
    return [ShardIndex(i) for i, brick in enumerate(segment.bricks) if not survey.holds(brick, segment.id, i)]
