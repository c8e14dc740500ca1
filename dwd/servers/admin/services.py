"""The services of a node that its admin commands call."""

from collections.abc import Awaitable, Callable
from typing import Protocol

import attrs
import trio

from dwd.cluster.ca_rotation import CaRotator
from dwd.cluster.cluster import Cluster
from dwd.cluster.node_operations import NodeOperations
from dwd.cluster.ports import RaftGroup
from dwd.cluster.users import Users
from dwd.monitoring.collector import MetricsCollector
from dwd.monitoring.health import Health
from dwd.monitoring.overview import Overview
from dwd.monitoring.rejections import Rejections
from dwd.monitoring.status import StatusService
from dwd.operations.upgrade.finalize import Upgrade
from dwd.servers.admin.conflicts import ConflictBranchHandlers
from dwd.servers.admin.geo import RegionHandlers
from dwd.servers.web.logins import Logins
from dwd.storage.maintenance.brick_operations import BrickOperations
from dwd.storage.maintenance.brick_replacement import BrickReplacer
from dwd.storage.maintenance.budget_setting import BudgetSetting
from dwd.storage.maintenance.fsck import Fsck
from dwd.storage.maintenance.healing import Healer
from dwd.storage.maintenance.placement_reports import PlacementReports
from dwd.storage.maintenance.protection import ProtectionOperations
from dwd.storage.maintenance.read_levels import ReadLevelOperations
from dwd.storage.maintenance.rebalance import Rebalancer
from dwd.storage.maintenance.scrub import Scrubber
from dwd.storage.maintenance.throttle import BackgroundThrottle


class LeaderClient(Protocol):
    """The interface for forwarding admin commands to the leader."""

    async def request(self, command: str, arguments: bytes) -> bytes:
        """Run a command on the leader. Raises NotLeader if none is known, Unreachable, or the leader's error."""


@attrs.frozen
class ClusterServices:
    """The services used by the cluster admin commands."""

    group: RaftGroup
    cluster: Cluster
    nodes: NodeOperations
    read_levels: ReadLevelOperations
    ca_rotator: CaRotator
    to_leader: LeaderClient
    regions: RegionHandlers
    branches: ConflictBranchHandlers


@attrs.frozen
class AdminServices:
    """The services used by the admin command handlers."""

    status_service: StatusService
    fsck: Fsck
    bricks: BrickOperations
    brick_replacer: BrickReplacer
    placement_reports: PlacementReports
    protection_operations: ProtectionOperations
    scrubber: Scrubber
    healer: Healer
    rebalancer: Rebalancer
    throttle: BackgroundThrottle
    budget_setting: BudgetSetting
    cluster: ClusterServices
    metrics_collector: MetricsCollector
    health: Health
    overview: Overview
    logins: Logins
    upgrade: Upgrade
    users: Users
    rejections: Rejections
    wake: Callable[[], Awaitable[None]]  # wakes a dormant node
    stop_requested: trio.Event = attrs.Factory(trio.Event)  # set by `dwd stop`
