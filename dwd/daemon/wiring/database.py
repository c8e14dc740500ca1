"""Wiring of the log in PostgreSQL, and of the standbys that share it."""

from functools import partial
from typing import TYPE_CHECKING

from dwd.daemon.database_monitor import DatabaseMonitor, no_readings
from dwd.daemon.feature import Feature
from dwd.daemon.ownership import Ownership
from dwd.daemon.recovery.bucket_checkpointing import BucketCheckpointer
from dwd.daemon.wiring.checkpoints import Checkpointers
from dwd.monitoring.sources import MonitoringSource
from dwd.storage.bricks.buckets import Buckets
from dwd.storage.bricks.io.locations import BrickLocations

if TYPE_CHECKING:
    from dwd.daemon.host_sharing import HostSharing


def connect(
    locations: BrickLocations,
    buckets: Buckets,
    ownership: Ownership,
    monitor: DatabaseMonitor,
    sharing: "HostSharing",
    in_bucket: BucketCheckpointer,
) -> tuple[Feature, Feature]:
    """Return the features of the other hosts and of the database, in the order in which they start."""

    async def begin() -> None:
        await ownership.begin(locations.identity, buckets, partial(in_bucket.take, throttled=False))

    other_hosts = Feature(
        monitoring=MonitoringSource(sharing.symptoms, sharing.readings, sharing.rows),
        tasks=[sharing.run],
        at_start=[sharing.begin],
        before_stop=[sharing.stopping],
    )
    return other_hosts, Feature(
        monitoring=MonitoringSource(monitor.symptoms, monitor.readings, monitor.rows),
        tasks=[monitor.run],
        before_stop=[monitor.stopping],
        at_start=[begin],
    )


def connect_absent(checkpointers: Checkpointers) -> Feature:
    """Return the empty metrics of a replica without a database. One that takes no checkpoints omits them."""
    return Feature() if checkpointers.on_disks is None else Feature(monitoring=MonitoringSource(readings=no_readings))
