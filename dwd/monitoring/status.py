"""Responses to the status commands, built from the services' own statistics."""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final, Literal

import attrs
import trio

from dwd.codec.volume_identity import VolumeIdentity
from dwd.consensus.consensus import Consensus
from dwd.files.mounts import Mounts
from dwd.files.orphans import OrphanTracker
from dwd.files.reaper import Reaper
from dwd.files.space import SpaceTracker
from dwd.maintenance.brick_registry import BrickRegistry
from dwd.maintenance.compaction import Compactor
from dwd.maintenance.defragmentation import DefragmentStatistics
from dwd.maintenance.gc import GarbageCollector
from dwd.maintenance.healing import Healer
from dwd.maintenance.healing_status import HealingStatus as HealerStatus
from dwd.maintenance.protection import ProtectionOperations
from dwd.maintenance.scrub import ScrubStatus
from dwd.metadata.metadata import Metadata
from dwd.model.buckets import BUCKET_MODE, is_bucket
from dwd.model.cluster_version import NEWEST
from dwd.model.escaping import shown_text
from dwd.model.ids import BrickId
from dwd.model.topology import Level
from dwd.model.units import NS_PER_S
from dwd.monitoring.symptoms import (
    brick_symptoms,
    conversion_symptoms,
    domain_symptoms,
    healing_symptoms,
    mode_symptoms,
    shown_mirrors,
)
from dwd.placement.mirrors import MirrorCount
from dwd.placement.redundancy import failures_tolerated
from dwd.ports import DurableStore
from dwd.segments.segments import Segments
from dwd.statemachine.namespace import leases
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.region_rows import has_copy_abroad
from dwd.wire import health
from dwd.wire.admin.protection import ScrubReport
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


@attrs.frozen
class NodeFacts:
    """Facts about the node that are fixed at startup."""

    identity: VolumeIdentity
    version: str
    pid: int
    started: float  # trio's clock
    wal_bytes: Callable[[], int]
    mirrors: Callable[[], MirrorCount]
    metadata_symptoms: Callable[[], tuple[Symptom, ...]]  # problems with the mirrors and the other nodes
    level: Level  # the configured failure domain level
    unmet: str  # describes any other setting that the volume does not meet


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
    repacker: Compactor
    store: DurableStore
    register: BrickRegistry
    protecting: ProtectionOperations
    healer: Healer
    migration: Callable[[], MigrationProgress | None] = lambda: None
    defragmentation: Callable[[], DefragmentStatistics] = DefragmentStatistics
    stopping: bool = False
    metrics_at: str = ""  # URL of the metrics endpoint, once it is served
    metrics_problem: str = ""  # why metrics are not served
    ui_at: str = ""  # URL of the web UI, once it is served

    def status(self) -> StatusReport:
        """Return a summary of the daemon and its volume."""
        bricks, healing, conversions = self.bricks(), self._healing(), self.protecting.conversions()
        problems = self.problems()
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
            redundancy=self.redundancy(),
            migration=self.migration(),
        )

    def _mirrors(self) -> str:
        if self.register.present() and all(is_bucket(record.id) for record in self.register.present()):
            return ""  # only disks hold mirrors
        return shown_mirrors(self.facts.mirrors(), alone=self.consensus.alone)

    def redundancy(self) -> Redundancy | None:
        """Return the redundancy across nodes or wider domains, or across physical disks if one node has all bricks."""
        in_service, rooms = self.register.bricks.in_service, self.register.bricks.rooms()
        if not in_service.domains or in_service.bucket is not None:
            return None
        mode = in_service.fitting(self.facts.identity.protection)
        if self.register.domains(Level.NODE) > 1:
            domain, shards = str(in_service.level), in_service.shards_by_domain(mode)
        else:  # the disk of a missing brick is unknown
            disks = Counter(rooms[brick].disk for brick in in_service.domains if brick in rooms)
            domain, shards = "disk", list(disks.values())
        tolerated = 0 if self.healer.status().concentrated else failures_tolerated(mode, shards)
        return Redundancy(
            domain=domain, domains=len(shards), failures_tolerated=max(0, min(tolerated, len(shards) - 1))
        )

    def problems(self) -> tuple[str, ...]:
        """Return a description of each current problem, with its remedy."""
        return tuple(symptom.text for symptom in self.symptoms())

    def symptoms(self) -> tuple[Symptom, ...]:
        """Return the current problems with their health codes."""
        wanted, now, bricks = self.facts.identity.protection.name, self.protection_now(), self.register.bricks
        listed = self.bricks()
        seen = [brick for brick in listed if bricks.condition(BrickId(brick.id)).is_seen]
        is_known = len(seen) == len(listed)  # a starting node has not yet probed remote bricks
        return (
            *self.facts.metadata_symptoms(),
            *brick_symptoms(seen),
            *(mode_symptoms(wanted, now, bricks.full()) if is_known and now != BUCKET_MODE else ()),
            *self._settings_symptoms(),
            *healing_symptoms(self._healing(), bricks.in_service.level),
            *conversion_symptoms(self.protecting.conversions()),
        )

    def _settings_symptoms(self) -> Iterator[Symptom]:
        """Yield the settings that the volume does not meet."""
        facts = self.facts
        if self.register.bricks.in_service.bucket is not None:
            return  # they apply to disks
        if facts.unmet:
            yield Symptom(health.SETTING_UNMET, "settings", facts.unmet)
        if facts.level is Level.BRICK or (facts.level is Level.REGION and has_copy_abroad(self.metadata.state)):
            return
        yield from domain_symptoms(facts.identity.protection, facts.level, self.register.domains(facts.level))

    def connected(self) -> tuple[MountStatus, ...]:
        """Return the connected mounts."""
        return tuple(
            MountStatus(
                label=shown_text(m.label),  # already escaped as a name by the mount
                session=m.session.hex(),
                pid=m.pid,
                exclusive=m.exclusive,
            )
            for m in self.mounts.all()
            if m.peer is not None
        )

    def protection_now(self) -> str:
        """Return the protection mode that new data currently gets."""
        return self.protecting.name_now(self.facts.identity.protection)

    def space_status(self) -> SpaceStatus:
        """Return the volume's capacity and usage at its protection mode."""
        available, used = self.space.room().available, self.space.used()
        return SpaceStatus(total=self.space.total(), available=available, used=used)

    def bricks(self) -> tuple[BrickStatus, ...]:
        """Return the status of every brick that has not been removed."""
        register = self.register
        rooms = register.bricks.rooms()
        return tuple(
            BrickStatus(
                id=record.id,
                path=register.shown_path(record.id),
                state=register.state(record.id),
                total=rooms[record.id].total if record.id in rooms else 0,
                free=rooms[record.id].free if record.id in rooms else 0,
                standing=register.standing(record.id),
                evidence=register.evidence(record.id),
            )
            for record in register.present()
        )

    def _healing(self) -> HealingStatus:
        return shown_healing(self.healer.status())

    def segment_counts(self) -> SegmentsStatus:
        """Return the number and size of this group's segments."""
        live, dead = self._rows_of(b"S"), self._rows_of(b"G")
        return SegmentsStatus(live=live, dead=dead, bytes=self.metadata.state.volume.stored_bytes)

    def _rows_of(self, letter: bytes) -> int:
        """Count a table's rows. Small counts are exact; large ones may be a few seconds old."""
        few = sum(1 for _ in self.store.range(*keys.table(letter), _FEW_ROWS))
        return few if few < _FEW_ROWS else max(few, self.store.count_durable(*keys.table(letter), _COUNT_ROWS_MAX))

    def statistics(self, component: str) -> StatisticsReport:
        """Return the counters of one component, or of all, keyed as component.name."""
        parts: dict[str, attrs.AttrsInstance] = {
            "log": self.consensus.statistics(),
            "store": self.store.statistics(),
            "segments": self.segments.counters,
            "space": self.space.room(),
            "defragmentation": self.defragmentation(),
        }
        values: dict[str, int | float] = {
            "leases.held": len(leases.table(self.metadata.state).by_id),
            "leases.recalls": self.mounts.recalls,
            "orphans.waiting": len(self.orphans),
            "orphans.reaped": self.reaper.reaped,
            "garbage.segments_removed": self.garbage.segments_removed,
            "garbage.strays_removed": self.garbage.strays_removed,
            "process.tasks": trio.lowlevel.current_statistics().tasks_living,
            "repacker.segments_written": self.repacker.segments_written,
            "repacker.bytes_moved": self.repacker.bytes_moved,
        }
        for name, snapshot in parts.items():
            for field in attrs.fields(type(snapshot)):
                value = getattr(snapshot, field.name)
                if isinstance(value, int | float):
                    values[f"{name}.{field.name}"] = value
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


def shown_healing(healing: HealerStatus) -> HealingStatus:
    """Convert the healer's status to the form shown by `dwd status` and `dwd heal status`."""
    return HealingStatus(
        state=healing.state,
        degraded=healing.waiting_segments,
        zero_margin=healing.zero_margin,
        lost=healing.lost,
        at_fallback=healing.fallback,
        waiting=healing.no_brick,
        bytes_left=healing.bytes_left,
        seconds_left=healing.eta_s,
        damaged=healing.mending.waiting + healing.mending.stuck,
        problem=healing.problem,
        concentrated=healing.concentrated,
    )
