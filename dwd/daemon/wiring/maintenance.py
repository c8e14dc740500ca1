"""Wiring of the background maintenance."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import attrs

from dwd.daemon.operator_files import budget_file
from dwd.daemon.recovery.hold import RecoveryHold
from dwd.daemon.wiring.file_services import FileServices
from dwd.daemon.wiring.hooks import Hooks
from dwd.daemon.wiring.resources import NodeResources
from dwd.model.ids import NodeId
from dwd.model.units import DAY_S
from dwd.monitoring.repair import RepairMonitor
from dwd.storage.bricks.ejector import Ejector
from dwd.storage.maintenance.brick_throttle import BrickThrottle
from dwd.storage.maintenance.bucket_migration import BucketMigrator
from dwd.storage.maintenance.budget_setting import BudgetSetting
from dwd.storage.maintenance.compaction import Compactor
from dwd.storage.maintenance.conversion import Converter
from dwd.storage.maintenance.convert_mixed import MixedSegmentConverter
from dwd.storage.maintenance.core.deletion_bursts import DeletionBursts
from dwd.storage.maintenance.custody import Custody
from dwd.storage.maintenance.damage_reports import DamageReports
from dwd.storage.maintenance.defragmentation import Defragmenter
from dwd.storage.maintenance.garbage_holds import GarbageHolds
from dwd.storage.maintenance.gc import GarbageCollector
from dwd.storage.maintenance.healing import Healer
from dwd.storage.maintenance.mirroring import MirrorMaintainer
from dwd.storage.maintenance.rebalance import Rebalancer
from dwd.storage.maintenance.scrub import Scrubber
from dwd.storage.maintenance.segment_locks import SegmentLocks
from dwd.storage.maintenance.shard_migration import ShardMigrator
from dwd.storage.maintenance.small_segments import SmallSegmentMerger
from dwd.storage.maintenance.throttle import BackgroundThrottle
from dwd.storage.metastore.sqlite_snapshot import open_snapshot
from dwd.system.host.wall_clock import SystemClock


@attrs.frozen
class MaintenanceServices:
    """The background maintenance services, which share one I/O budget."""

    budget_setting: BudgetSetting
    monitor: RepairMonitor
    throttle: BackgroundThrottle
    compactor: Compactor
    healer: Healer
    damage: DamageReports
    rebalancer: Rebalancer
    migrator: BucketMigrator
    scrubber: Scrubber
    garbage: GarbageCollector
    converter: Converter
    defragmenter: Defragmenter
    merger: SmallSegmentMerger
    ejector: Ejector
    mirroring: MirrorMaintainer
    claims: SegmentLocks

    @property
    def leader_tasks(self) -> Sequence[Callable[[], Awaitable[None]]]:
        """Tasks that run only on the leader."""
        services = (self.garbage, self.compactor, self.healer, self.rebalancer, self.scrubber, self.converter)
        return [service.run for service in (*services, self.migrator, self.defragmenter, self.merger)]


def build_maintenance(
    resources: NodeResources,
    hooks: Hooks,
    file_services: FileServices,
    recovery_hold: RecoveryHold,
    is_replica: Callable[[NodeId], bool],
) -> MaintenanceServices:
    """Construct the services without starting them."""
    metadata, segments, budget = file_services.metadata, file_services.segments, budget_file(resources.data_dir.path)
    throttle = BackgroundThrottle(
        budget.read(),
        lambda: segments.counters.bytes_read + segments.counters.bytes_written,
        sharers=hooks.sharers,
    )
    budget_setting = BudgetSetting(metadata, throttle, budget.write)
    brick_throttle = BrickThrottle(segments, throttle)
    custody = Custody(resources.role, metadata.state, resources.bricks, is_replica)
    claims = SegmentLocks()
    migration = ShardMigrator(metadata, segments, claims, brick_throttle)
    bursts, reaper, space = DeletionBursts(), file_services.reaper, file_services.space
    holds = GarbageHolds(metadata, checkpoint=hooks.checkpoint_hold, recovery=recovery_hold)
    garbage = GarbageCollector(
        metadata, segments, space, claims, custody, send=resources.peering.send_for_sweep, holds=holds
    )
    compactor = Compactor(
        metadata, segments, lambda: bursts.defers_round(reaper.reaped) and space.has_ample_space, collector=garbage
    )
    healer = Healer(metadata, segments, migration, compactor)
    damage = DamageReports(metadata.state, resources.role.leads, healer.damaged, resources.peering.report_damage)
    hooks.on_damage.fill(damage.damaged)
    mixed_converter = MixedSegmentConverter(metadata, segments, compactor, throttle)
    mirroring = MirrorMaintainer(resources.consensus, metadata.state, resources.opened.mirrors)
    scrubber = Scrubber(
        metadata,
        segments,
        mixed_converter,
        brick_throttle,
        SystemClock(),
        custody=custody,
        period_s=resources.options.policy.scrub_days * DAY_S,
        bucket_period_s=resources.options.bucket_scrub_days * DAY_S,
        after_pass=(mirroring.scrub,),
    )
    # After a move, the healer's counts describe the old locations.
    migrator = BucketMigrator(metadata, segments, claims, compactor, throttle, on_moved=healer.wake)
    defragmenter = Defragmenter(metadata, compactor, throttle, file_services.space, garbage.holds, segments.protection)
    resources.consensus.on_applied.append(defragmenter.applied)
    resources.consensus.on_applied.extend((budget_setting.applied, scrubber.bricks.applied))
    resources.consensus.on_replaced.append(budget_setting.adopt)
    return MaintenanceServices(
        budget_setting=budget_setting,
        monitor=RepairMonitor(metadata.state, segments.counters, brick_throttle),
        throttle=throttle,
        compactor=compactor,
        healer=healer,
        damage=damage,
        rebalancer=Rebalancer(metadata, segments, migration, healer.crowding, migrator=migrator),
        migrator=migrator,
        scrubber=scrubber,
        garbage=garbage,
        defragmenter=defragmenter,
        merger=SmallSegmentMerger(metadata, compactor, throttle, space, holds, garbage),
        converter=Converter(metadata, segments, compactor, throttle, partial(open_snapshot, resources.data_dir.store)),
        ejector=Ejector(metadata, resources.bricks, resources.identity.protection),
        mirroring=mirroring,
        claims=claims,
    )
