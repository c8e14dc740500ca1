"""Responses to the status commands, built from the services' own statistics."""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final, Literal

import attrs
import msgspec
import trio

from dwd.cluster.quorum_check import deciding, majority
from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.buckets import BUCKET_MODE, is_bucket
from dwd.model.cluster_version import NEWEST
from dwd.model.errors import DwError
from dwd.model.escaping import shown_text
from dwd.model.ids import NO_BRICK, BrickId, NodeId
from dwd.model.topology import Level
from dwd.model.units import NS_PER_S
from dwd.monitoring.symptoms import (
    brick_symptoms,
    conversion_symptoms,
    domain_symptoms,
    healing_symptoms,
    mode_symptoms,
    repair_obstacle,
    shown_mirrors,
)
from dwd.placement.mirrors import MirrorCount
from dwd.placement.redundancy import domains_within, failures_tolerated
from dwd.ports import DurableStore
from dwd.statemachine.cluster.holdings import holdings_of, is_indexed
from dwd.statemachine.namespace import leases
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.records import BrickRecord, NodeRecord
from dwd.statemachine.schema.region_rows import has_remote_copy
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.files.mounts import Mounts
from dwd.storage.files.orphans import OrphanTracker
from dwd.storage.files.reaper import Reaper
from dwd.storage.files.space import SpaceTracker
from dwd.storage.maintenance.brick_registry import BrickRegistry
from dwd.storage.maintenance.compaction import Compactor
from dwd.storage.maintenance.defragmentation import DefragmentStatistics
from dwd.storage.maintenance.gc import GarbageCollector
from dwd.storage.maintenance.healing import Healer
from dwd.storage.maintenance.healing_status import HealingStatus as HealerStatus
from dwd.storage.maintenance.protection import ProtectionOperations
from dwd.storage.maintenance.scrub import ScrubStatus
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.wire import health
from dwd.wire.admin.protection import HEAL_STATUS, ScrubReport
from dwd.wire.admin.protocol import decode_report
from dwd.wire.admin.reports import (
    BrickStatus,
    HealingStatus,
    LogStatus,
    MigrationProgress,
    MountStatus,
    Redundancy,
    SegmentsStatus,
    SpaceStatus,
    StatisticsReport,
    StatusReport,
    VolumeReport,
)
from dwd.wire.health import Symptom

_FEW_ROWS: Final = 1000  # up to this many segments are counted exactly
_COUNT_ROWS_MAX: Final = 100_000  # larger counts are capped at this value
_FORMATS: Final = {"identity": 1, "superblock": 1, "shard": 1, "wal": 1, "store": 1, "commands": 1}
_SILENCE_S_MAX: Final = 5.0  # a few election timeouts
_SILENT: Final = "node {} is connected but does not reply, as when its disk is full or hangs; run `dwd status` there"
_LEADER_S_MAX: Final = 1.0  # a follower waits this long for the leader's view of the repair
_WITHOUT_LEADER: Final = HealingStatus(
    state="waiting",
    degraded=0,
    zero_margin=0,
    lost=0,
    at_fallback=0,
    waiting=0,
    bytes_left=0,
    seconds_left=None,
    obstacle="only the leader checks and repairs the data, and none has replied; see `dwd node ls`",
)


@attrs.frozen
class NodeFacts:
    """Facts about the node that are fixed at startup."""

    identity: VolumeIdentity
    version: str
    pid: int
    started: float  # trio's clock
    wal_bytes: Callable[[], int]
    mirrors: Callable[[], MirrorCount]
    metadata_symptoms: Callable[[], tuple[Symptom, ...]]  # problems with the log, the mirrors and the other nodes
    level: Level  # the configured failure domain level
    unmet: str  # describes any other setting that the volume does not meet


@attrs.frozen
class PendingWork:
    """The background work that one replica of a group knows of. All counts are zero once it has recovered."""

    elections: int  # 1 while no leader is known
    replay: int  # log entries that are not yet applied
    bricks: int  # bricks that are offline
    repairs: int  # 1 while this replica is the leader and has data to check or repair
    sweeps: int  # bricks that may hold unreferenced shards
    truncations: int  # 1 while truncated or overwritten extents remain to be removed


@attrs.define
class StatusService:
    """The source of status information, with read access to every service."""

    facts: NodeFacts
    consensus: Consensus
    metadata: Metadata
    segments: Segments
    space: SpaceTracker
    mounts: Mounts
    orphans: OrphanTracker
    reaper: Reaper
    garbage: GarbageCollector
    compactor: Compactor
    store: DurableStore
    register: BrickRegistry
    protection_operations: ProtectionOperations
    healer: Healer
    is_connected: Callable[[NodeId], bool]
    call_leader: Callable[[str, bytes], Awaitable[bytes]]
    migration: Callable[[], MigrationProgress | None] = lambda: None
    defragmentation: Callable[[], DefragmentStatistics] = DefragmentStatistics
    stopping: bool = False
    metrics_at: str = ""  # URL of the metrics endpoint, once it is served
    metrics_problem: str = ""  # why metrics are not served
    ui_at: str = ""  # URL of the web UI, once it is served

    async def current_status(self) -> StatusReport:
        """Return the summary, with the leader's view of the repair if this node is a follower."""
        healing = None
        if not self.consensus.leads:
            with trio.move_on_after(_LEADER_S_MAX), suppress(DwError):  # the summary then says that there is no reply
                reply = await self.call_leader(HEAL_STATUS.name, msgspec.msgpack.encode({}))
                healing = decode_report(HEAL_STATUS, msgspec.Raw(reply)).healing
        return self.status(healing)

    def status(self, healing: HealingStatus | None = None) -> StatusReport:
        """Return a summary of the daemon and its volume."""
        bricks, healing, conversions = (
            self.bricks(),
            healing or self.healing(),
            self.protection_operations.conversions(),
        )
        problems = tuple(symptom.text for symptom in self.symptoms(healing))
        state: Literal["serving", "degraded", "stopping"] = "degraded" if problems else "serving"
        log = self.consensus.statistics()
        volume = self.metadata.state.volume
        return StatusReport(
            state="stopping" if self.stopping else state,
            volume=self.facts.identity.volume.hex(),
            version=self.facts.version,
            pid=self.facts.pid,
            epoch=self.metadata.epoch,
            uptime_s=trio.current_time() - self.facts.started,
            protection=self.facts.identity.protection.name,
            space=self.space_status(),
            inodes=self.space.inodes(),
            inline_bytes=volume.inline_bytes,
            segments=self.segment_counts(),
            log=LogStatus(
                term=log.term,
                commit=log.committed,
                applied=log.applied,
                durable=log.durable,
                wal_bytes=self.facts.wal_bytes(),
            ),
            bricks=bricks,
            mounts=self.connected(),
            findings=len(problems),
            problems=problems,
            protection_now=self.protection_now(),
            healing=healing,
            conversions=conversions,
            metrics=self.metrics_at,
            ui=self.ui_at,
            metadata_mirrors=self._mirrors(),
            cluster_version=self.metadata.state.version,
            newest_version=NEWEST,
            redundancy=self.redundancy(healing),
            migration=self.migration(),
        )

    def _mirrors(self) -> str:
        if self.register.present() and all(is_bucket(record.id) for record in self.register.present()):
            return ""  # only disks hold mirrors
        return shown_mirrors(self.facts.mirrors(), alone=self.consensus.alone)

    def redundancy(self, healing: HealingStatus) -> Redundancy | None:
        """Return the redundancy across nodes or wider domains, or across physical disks if one node has all bricks."""
        in_service, spaces = self.register.bricks.in_service, self.register.bricks.spaces()
        if not in_service.domains or in_service.bucket is not None:
            return None
        mode, offline = in_service.fitting(self.facts.identity.protection), self._offline_bricks()
        is_spread = self.register.domains(Level.NODE) > 1
        if is_spread:
            domain, shards = str(in_service.level), in_service.shards_by_domain(mode, offline)
            domains = len(set(in_service.domains.values()))
        else:  # the disk of a missing brick is unknown
            disks = Counter(spaces[brick].disk for brick in in_service.domains if brick in spaces)
            domain, shards, domains = "disk", list(disks.values()), len(disks)
        missing = 0 if healing.margin is None else max(0, mode.m - healing.margin)
        if healing.state == "healing" or (healing.state == "waiting" and healing.margin is None):
            missing = max(missing, len(offline))  # the segments may not have been counted since those went offline
        tolerated = min(failures_tolerated(mode, shards, missing), len(shards) - 1)
        if is_spread and in_service.level is not Level.BRICK:
            tolerated = min(tolerated, self._quorum_tolerates(in_service.level))
        return Redundancy(
            domain=domain,
            domains=domains,
            failures_tolerated=0 if healing.concentrated or healing.lost else max(0, tolerated),
        )

    def _quorum_tolerates(self, level: Level) -> int:
        """Return how many more failure domains can fail before a majority of the voters is offline."""
        nodes = (node for node in self.metadata.state.nodes() if self._is_responsive(node.id))
        domains = {node.id: node.domain.at(level, NO_BRICK) for node in nodes}
        tolerated = []
        for voters in deciding(self.consensus.members):
            online = Counter(domains[voter] for voter in voters if voter in domains)
            tolerated.append(domains_within(online.total() - majority(voters), online.values()))
        return min(tolerated, default=0)

    def _is_responsive(self, node: NodeId) -> bool:
        """Return whether a node could acknowledge a change. One whose disk is full or hangs is connected but silent."""
        if node == self.consensus.node_id:
            return not self.consensus.is_stalled
        return self.is_connected(node) and node not in self._silent_voters()

    def _silent_voters(self) -> list[NodeId]:
        """Return the connected voters that do not reply to this node's heartbeats, if it is the leader."""
        consensus = self.consensus
        followers = (node for node in consensus.members.voters if consensus.leads and node != consensus.node_id)
        return [
            node for node in followers if self.is_connected(node) and consensus.status.silence_s(node) > _SILENCE_S_MAX
        ]

    def _offline_bricks(self) -> dict[BrickId, str]:
        """Return the offline bricks, each with the name of its node if that is known to be unreachable too."""
        absent = self.register.absent()
        peers = self.consensus.members.members  # a group has no connection to the other nodes
        unreachable = {node for node in peers if not self.is_connected(node)}
        names = {node.id: node.name for node in self.metadata.state.nodes() if node.id in unreachable}
        return {record.id: names.get(record.node, "") for record in self.register.present() if record.id in absent}

    def problems(self) -> tuple[str, ...]:
        """Return a description of each current problem, with its remedy."""
        return tuple(symptom.text for symptom in self.symptoms())

    def symptoms(self, healing: HealingStatus | None = None) -> tuple[Symptom, ...]:
        """Return the current problems with their health codes."""
        if self.register.bricks.is_presuming:  # the voters report on the volume
            own = filter(None, map(self.metadata.state.find_brick, self.register.bricks.watched()))
            probed = (record for record in own if self.register.bricks.condition(record.id).is_seen)
            return (*self.facts.metadata_symptoms(), *brick_symptoms(self.bricks(probed)))
        wanted, now, bricks = self.facts.identity.protection.name, self.protection_now(), self.register.bricks
        listed = self.bricks()
        seen = [brick for brick in listed if bricks.condition(BrickId(brick.id)).is_seen]
        if self.consensus.leader and not self.mounts.loaded.is_set():  # its records may name bricks that are long gone
            own_bricks = {record.id for record in self.register.present() if record.node == self.consensus.node_id}
            seen = [brick for brick in seen if brick.id in own_bricks]
        is_known = len(seen) == len(listed)  # a starting node has not yet probed remote bricks
        return (
            *self.facts.metadata_symptoms(),
            *(_silent_symptom(node, self.metadata.state.find_node(node)) for node in self._silent_voters()),
            *brick_symptoms(seen),
            *(mode_symptoms(wanted, now, bricks.full()) if is_known and now != BUCKET_MODE else ()),
            *self._settings_symptoms(),
            *healing_symptoms(healing or self.healing(), bricks.in_service.level),
            *conversion_symptoms(self.protection_operations.conversions()),
        )

    def _settings_symptoms(self) -> Iterator[Symptom]:
        """Yield the settings that the volume does not meet."""
        facts = self.facts
        if self.register.bricks.in_service.bucket is not None:
            return  # they apply to disks
        if facts.unmet:
            yield Symptom(health.SETTING_UNMET, "settings", facts.unmet)
        if facts.level is Level.BRICK or (facts.level is Level.REGION and has_remote_copy(self.metadata.state)):
            return
        yield from domain_symptoms(facts.identity.protection, facts.level, self.register.domains(facts.level))

    def connected(self) -> tuple[MountStatus, ...]:
        """Return the connected mounts."""
        return tuple(
            MountStatus(
                label=shown_text(
                    f"{m.host}:{m.label}" if m.host else m.label
                ),  # already escaped as a name by the mount
                session=m.session.hex(),
                pid=m.pid,
                exclusive=m.exclusive,
                journal=self.mounts.measures.journal_of(m.session),
            )
            for m in self.mounts.all()
            if m.peer is not None
        )

    def protection_now(self) -> str:
        """Return the protection mode that new data currently gets."""
        return self.protection_operations.name_now(self.facts.identity.protection)

    def space_status(self) -> SpaceStatus:
        """Return the volume's capacity and usage at its protection mode."""
        available, used = self.space.free(), self.space.used()
        return SpaceStatus(total=self.space.total(), available=available, used=used)

    def bricks(self, records: Iterable[BrickRecord] | None = None) -> tuple[BrickStatus, ...]:
        """Return the status of some bricks, by default of all that have not been removed."""
        register = self.register
        spaces = register.bricks.spaces()
        return tuple(
            BrickStatus(
                id=record.id,
                path=register.shown_path(record.id),
                state=register.state(record.id),
                total=spaces[record.id].total if record.id in spaces else 0,
                free=spaces[record.id].free if record.id in spaces else 0,
                standing=register.admin_state(record.id),
                evidence=register.evidence(record.id),
            )
            for record in (register.present() if records is None else records)
        )

    def healing(self) -> HealingStatus:
        """Return the state of the repair, which only the leader knows."""
        if not self.consensus.leads:
            return _WITHOUT_LEADER
        healing = self.healer.status()
        if not (healing.waiting_segments or healing.failed):
            return shown_healing(healing)
        return shown_healing(healing, repair_obstacle(healing, self._offline_bricks(), self.register.bricks.full()))

    def segment_counts(self) -> SegmentsStatus:
        """Return the number and size of this group's segments."""
        state, dead = self.metadata.state, self._rows_of(b"G")
        live = holdings_of(state).total.segments if is_indexed(state) else self._rows_of(b"S")
        return SegmentsStatus(live=live, dead=dead, bytes=self.metadata.state.volume.stored_bytes)

    def _rows_of(self, letter: bytes) -> int:
        """Count a table's rows. Small counts are exact; large ones may be a few seconds old."""
        few = sum(1 for _ in self.store.range(*keys.table(letter), _FEW_ROWS))
        return few if few < _FEW_ROWS else max(few, self.store.count_durable(*keys.table(letter), _COUNT_ROWS_MAX))

    def _pending_work(self) -> PendingWork:
        log = self.consensus.statistics()
        return PendingWork(
            elections=int(not log.leader),
            replay=max(log.last - log.applied, int(bool(log.recovering))),
            bricks=sum(brick not in self.segments.bricks for brick in self.segments.brick_set.watched()),
            repairs=int(self.consensus.leads and self.healer.has_pending_work()),
            sweeps=self.garbage.sweeper.pending(),
            truncations=int(self.metadata.state.has_tombstones),
        )

    def statistics(self, component: str) -> StatisticsReport:
        """Return the counters of one component, or of all, keyed as component.name."""
        parts: dict[str, attrs.AttrsInstance] = {
            "log": self.consensus.statistics(),
            "store": self.store.statistics(),
            "segments": self.segments.counters,
            "space": self.space.space(),
            "defragmentation": self.defragmentation(),
            "pending": self._pending_work(),
        }
        values: dict[str, int | float] = {
            "leases.held": len(leases.table(self.metadata.state).by_id),
            "leases.recalls": self.mounts.recalls,
            "orphans.waiting": len(self.orphans),
            "orphans.reaped": self.reaper.reaped,
            "garbage.segments_removed": self.garbage.segments_removed,
            "garbage.strays_removed": self.garbage.sweeper.unreferenced.removed,
            "process.tasks": trio.lowlevel.current_statistics().tasks_living,
            "repacker.segments_written": self.compactor.segments_written,
            "repacker.bytes_moved": self.compactor.bytes_moved,
        }
        for name, snapshot in parts.items():
            for field in attrs.fields(type(snapshot)):
                value = getattr(snapshot, field.name)
                if isinstance(value, int | float):
                    values[f"{name}.{field.name}"] = int(value) if isinstance(value, bool) else value
        chosen = {n: v for n, v in sorted(values.items()) if not component or n.split(".", 1)[0] == component}
        return StatisticsReport(values=chosen)

    def volume(self) -> VolumeReport:
        """Return the volume's identity, protection mode, format versions and bricks."""
        return VolumeReport(
            id=self.facts.identity.volume.hex(),
            created=self.facts.identity.created // NS_PER_S,
            protection=self.facts.identity.protection.name,
            formats=_FORMATS | dict.fromkeys(("identity", "store"), self.metadata.state.version),
            bricks=tuple(self.register.shown_path(record.id) for record in self.register.present()),
        )


def shown_scrub(status: ScrubStatus) -> ScrubReport:
    """Convert the scrubber's status to the response of `dwd scrub status`."""
    return ScrubReport(
        running=status.running,
        hurried=status.hurried,
        started=status.started // NS_PER_S,
        finished=status.finished // NS_PER_S,
        segments=status.segments,
        bytes_read=status.bytes,
        bytes_left=status.bytes_left,
        damaged=status.damaged,
        unread=status.unread,
        deadline=status.deadline // NS_PER_S,
        margin=status.margin_s,
    )


def shown_healing(healing: HealerStatus, obstacle: str = "") -> HealingStatus:
    """Convert the healer's status to the form shown by `dwd status` and `dwd heal status`."""
    return HealingStatus(
        state=healing.state,
        degraded=healing.waiting_segments,
        zero_margin=healing.zero_margin,
        lost=healing.lost,
        at_fallback=healing.fallback,
        waiting=healing.no_brick,
        bytes_left=healing.bytes_left,
        seconds_left=None if healing.blocked else healing.eta_s,
        damaged=healing.repairing.waiting + healing.repairing.stuck,
        problem=healing.problem,
        concentrated=healing.concentrated,
        blocked=healing.blocked,
        obstacle=obstacle,
        margin=healing.margin,
    )


def _silent_symptom(node: NodeId, record: NodeRecord | None) -> Symptom:
    name = node if record is None else f"{node} ({record.name})"
    return Symptom(health.NODE_UNREACHABLE, f"node {node}", _SILENT.format(name))
