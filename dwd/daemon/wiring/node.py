"""The result of the wiring: the services of a node, and their tasks."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import chain

import attrs
import trio

from dwd.codec.volume_identity import VolumeIdentity
from dwd.daemon.dormancy import Dormancy
from dwd.daemon.feature import Feature, served_commands
from dwd.daemon.peering import Peering
from dwd.daemon.startup import NodeStartup
from dwd.daemon.wiring.geo import GeoServices
from dwd.partitions.replica import ReplicaService
from dwd.security.audit.trail import AuditTrail
from dwd.servers.admin.server import BoundAdminCommand, CommandObserver
from dwd.servers.admin.services import AdminServices
from dwd.servers.mount.services import MountServices
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.files.mounts import Mounts
from dwd.storage.files.orphans import OrphanTracker
from dwd.storage.files.space import SpaceTracker
from dwd.storage.maintenance.damage_reports import DamageReports
from dwd.storage.maintenance.gc import GarbageCollector
from dwd.storage.maintenance.mirroring import MirrorMaintainer
from dwd.system.runtime.tracing import Tracing
from dwd.wire.admin.command import AnyAdminCommand


@attrs.frozen
class Node:
    """The services of an open volume."""

    identity: VolumeIdentity
    consensus: Consensus
    bricks: Bricks
    mounts: Mounts
    garbage: GarbageCollector
    orphans: OrphanTracker
    damage: DamageReports
    space: SpaceTracker
    mirroring: MirrorMaintainer
    leading: Sequence[Callable[[], Awaitable[None]]]  # tasks that run only on the leader
    step_down: Callable[[], Awaitable[None]]  # called before shutdown
    peering: Peering
    geo: GeoServices
    node_startup: NodeStartup
    mount_services: MountServices
    admin: AdminServices
    tracing: Tracing
    features: Sequence[Feature]
    audit: AuditTrail
    replica: ReplicaService
    dormancy: Dormancy

    @property
    def guards(self) -> list[Callable[[AnyAdminCommand], None]]:
        """The checks that may refuse an admin command."""
        return [feature.guard for feature in self.features if feature.guard is not None]

    @property
    def observers(self) -> list[CommandObserver]:
        """The services that are notified of every admin command."""
        return [feature.observer for feature in self.features if feature.observer is not None]

    async def run(self) -> None:
        """Run all background tasks. The first failure cancels the rest."""
        self.dormancy.review()  # before any link is opened
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.dormancy.run)
            nursery.start_soon(self.consensus.status.while_leading, self.dormancy.pace_learners)
            nursery.start_soon(self.run_for_fsck)
            for service in (self.mirroring, self.space, self.admin.health, self.admin.overview, self.geo):
                nursery.start_soon(service.run)
            nursery.start_soon(self.consensus.status.while_leading, self._lead)
            for task in chain.from_iterable(feature.early_tasks for feature in self.features):
                nursery.start_soon(task)
            await self.mounts.loaded.wait()
            for task in chain.from_iterable(feature.tasks for feature in self.features):
                nursery.start_soon(task)

    async def run_for_fsck(self) -> None:
        """Run only the tasks needed to inspect the volume."""
        async with trio.open_nursery() as nursery:
            for service in (self.consensus, self.bricks, self.orphans, self.damage, self.mounts, self.peering):
                nursery.start_soon(service.run)
            nursery.start_soon(self._sweep)
            nursery.start_soon(self.admin.upgrade.run)
            if not self.mounts.loaded.is_set():
                nursery.start_soon(partial(self.node_startup.perform, in_cluster=True))

    def commands(self) -> list[BoundAdminCommand]:
        """Return the handlers of all admin commands, each routed to the node that runs it."""
        return served_commands(self.features, self.admin.cluster)

    async def stopping(self) -> None:
        """Run the features' tasks that precede a clean stop."""
        for task in chain.from_iterable(feature.before_stop for feature in self.features):
            await task()

    async def stopped(self) -> None:
        """Run the features' final tasks, after a clean stop."""
        for task in chain.from_iterable(feature.at_stop for feature in self.features):
            await task()

    async def _sweep(self) -> None:
        """Run garbage sweeps, once everything logged by earlier runs of this node has been applied."""
        await self.mounts.loaded.wait()
        await self.garbage.sweeper.run()

    async def _lead(self) -> None:
        """Run the leader-only tasks. Work interrupted by cancellation can be resumed from the records."""
        await self.mounts.loaded.wait()
        self.admin.rebalancer.balance()  # resume an interrupted rebalance
        async with trio.open_nursery() as nursery:
            for service in self.leading:
                nursery.start_soon(service)
