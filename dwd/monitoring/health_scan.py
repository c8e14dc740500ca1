"""Collection of all health symptoms of a node, its volume, its cluster and other regions, for `dwd health`."""

from collections.abc import Iterator

from dwd.cluster.ca_rotation import CaRotator
from dwd.files.space import METADATA_FLOOR_BYTES
from dwd.geo.lag_report import RegionLag
from dwd.maintenance.scrub import Scrubber
from dwd.monitoring.history import History
from dwd.monitoring.status import StatusService
from dwd.monitoring.symptoms import few_mirror_symptoms, room_symptoms, scrub_symptoms, shared_disk_symptoms
from dwd.wire import health
from dwd.wire.health import Symptom


def every_symptom(
    administration: StatusService, history: History, scrubber: Scrubber, authority: CaRotator, regions: RegionLag
) -> Iterator[Symptom]:
    """Yield all symptoms: those shown by `dwd status`, and those that do not mark the volume as degraded."""
    yield from administration.symptoms()
    yield from few_mirror_symptoms(administration.facts.mirrors(), alone=administration.consensus.alone)
    # A cluster tolerates the loss of a whole node, and a bucket takes all data off the disks.
    if administration.consensus.alone and administration.register.bricks.in_service.bucket is None:
        yield from shared_disk_symptoms(administration.register.bricks.rooms())
    if administration.register.bricks.rooms():  # free space is unknown until the bricks are measured
        room, used = administration.space.last_room(), administration.space.used()
        yield from room_symptoms(room, used, history.forecast(room.available), METADATA_FLOOR_BYTES)
    if administration.consensus.leads:
        yield from scrub_symptoms(scrubber.status())
        yield from (Symptom(health.ROTATION_WAITS, "authority", text) for text in authority.problems())
    yield from regions.symptoms()
    if administration.metrics_problem:
        yield Symptom(health.METRICS_UNSERVED, "metrics", administration.metrics_problem)
