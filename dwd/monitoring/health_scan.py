"""Collection of all health symptoms of a node, its volume, its cluster and other regions, for `dwd health`."""

from collections.abc import Iterator

import attrs

from dwd.cluster.ca_rotation import CaRotator
from dwd.geo.lag_report import RegionLag
from dwd.monitoring.history import History
from dwd.monitoring.status import StatusService
from dwd.monitoring.symptoms import few_mirror_symptoms, scrub_symptoms, shared_disk_symptoms, space_symptoms
from dwd.storage.files.space import METADATA_FLOOR_BYTES
from dwd.storage.maintenance.scrub import Scrubber
from dwd.wire import health
from dwd.wire.health import Symptom


def every_symptom(
    status_service: StatusService, history: History, scrubber: Scrubber, authority: CaRotator, regions: RegionLag
) -> Iterator[Symptom]:
    """Yield all symptoms: those shown by `dwd status`, and those that do not mark the volume as degraded."""
    yield from status_service.symptoms()
    yield from few_mirror_symptoms(status_service.facts.mirrors(), alone=status_service.consensus.alone)
    # A cluster tolerates the loss of a whole node, and a bucket takes all data off the disks.
    if status_service.consensus.alone and status_service.register.bricks.in_service.bucket is None:
        yield from shared_disk_symptoms(status_service.register.bricks.spaces())
    if status_service.register.bricks.spaces():  # free space is unknown until the bricks are measured
        space, used = status_service.space.cached_space(), status_service.space.used()
        space = attrs.evolve(space, available=space.available + status_service.space.trash_gain())
        yield from space_symptoms(space, used, history.forecast(space.available), METADATA_FLOOR_BYTES)
    yield from _single_copy_symptoms(status_service)
    if status_service.consensus.leads:
        if problem := status_service.healer.scan_problem():
            yield Symptom(health.SCAN_INCOMPLETE, "segments", problem)
        if problem := status_service.healer.deadline_problem():
            yield Symptom(health.REPAIR_LATE, "segments", problem)
        yield from scrub_symptoms(scrubber.status())
        yield from (Symptom(health.ROTATION_WAITS, "authority", text) for text in authority.problems())
    yield from regions.symptoms()
    if status_service.metrics_problem:
        yield Symptom(health.METRICS_UNSERVED, "metrics", status_service.metrics_problem)


def _single_copy_symptoms(status_service: StatusService) -> Iterator[Symptom]:
    """Yield a symptom if a witness keeps the cluster writable while only one node has working bricks."""
    bricks = status_service.register.bricks
    if not status_service.consensus.members.witnesses or bricks.in_service.bucket is not None:
        return
    nodes = {
        record.node
        for number, record in bricks.records().items()
        if record.admin_state.takes_new and (number in bricks.online() or not bricks.condition(number).is_seen)
    }
    if len(nodes) == 1:
        text = f"new file data is stored only on node {min(nodes)}, because a witness stores no files"
        yield Symptom(health.SINGLE_COPY, "nodes", text)
