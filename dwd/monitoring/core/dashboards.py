"""The bundled Grafana dashboards, built from the metric registry.

A dashboard consists of rows of panels, and a panel of PromQL queries (dwd.monitoring.core.promql). as_json() lays them
out.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, TypeAlias

import attrs

from dwd.monitoring.core.promql import BOARD
from dwd.wire import metrics_mount as mount
from dwd.wire import metrics_node as node
from dwd.wire.metric import Metric

Json: TypeAlias = "str | int | float | bool | Sequence[Json] | Mapping[str, Json] | None"

_WIDTH: Final = 24  # row width in Grafana grid units
_HEIGHT: Final = 8
_SCHEMA: Final = 39
_SOURCE: Final[Json] = {"type": "prometheus", "uid": "${datasource}"}
_BYTES, _RATE, _SECONDS, _PER_S, _COUNT = "bytes", "Bps", "s", "ops", "short"  # Grafana unit ids


@attrs.frozen
class PanelQuery:
    """A PromQL expression and its legend format."""

    expression: str
    legend: str


@attrs.frozen
class Panel:
    """A time series chart or, with `stat`, a display of current values."""

    title: str
    unit: str
    questions: tuple[PanelQuery, ...]
    stat: bool = False


@attrs.frozen
class Dashboard:
    """One Grafana dashboard."""

    uid: str
    title: str
    rows: tuple[tuple[str, tuple[Panel, ...]], ...]


def _now(title: str, unit: str, *metrics: Metric, stat: bool = False) -> Panel:
    """Return a panel of gauges, with one line per series."""
    return Panel(title, unit, tuple(PanelQuery(BOARD.now(metric), _legend(metric)) for metric in metrics), stat=stat)


def _rates(title: str, unit: str, *metrics: Metric) -> Panel:
    """Return a panel of per-node counter rates."""
    return Panel(
        title, unit, tuple(PanelQuery(BOARD.rate(metric, ("instance",)), _legend(metric)) for metric in metrics)
    )


def _quantiles(metric: Metric) -> tuple[PanelQuery, ...]:
    """Return queries for the 50th, 90th and 99th percentiles of a histogram."""
    return tuple(PanelQuery(BOARD.quantile(quantile, metric), f"{quantile:.0%}") for quantile in (0.5, 0.9, 0.99))


# Metric names are released identifiers; these need other words in a legend.
_LEGENDS: Final = {
    "bricks standing": "bricks by admin state",
    "geo region heard": "region reachable",
    "repacked bytes": "compacted bytes",
    "segments zero margin": "segments without redundancy",
    "shards homeless": "shards without a target brick",
}


def _legend(metric: Metric) -> str:
    """Return a legend format: the words of the metric name, followed by its labels."""
    words = metric.family.removeprefix("dwfs_").replace("_", " ")
    labels = [label.name for label in metric.labels] if metric.kind.value == "gauge" else []
    return " ".join((_LEGENDS.get(words, words), *(f"{{{{{name}}}}}" for name in ("instance", *labels))))


OVERVIEW: Final = Dashboard(
    "dwfs-overview",
    "DataWarehouse FS: overview",
    (
        (
            "Health",
            (
                _now("Findings by severity", _COUNT, node.FINDINGS, stat=True),
                Panel(
                    "Active health codes",
                    _COUNT,
                    (PanelQuery(f"{BOARD.now(node.FINDING)} > 0", "{{code}} {{instance}}"),),
                ),
                _now(
                    "Leader and node connectivity", _COUNT, node.RAFT_HAS_LEADER, node.RAFT_LEADERLESS, node.NODE_HEARD
                ),
            ),
        ),
        (
            "Capacity",
            (
                _now(
                    "Volume capacity",
                    _BYTES,
                    node.VOLUME_SIZE,
                    node.VOLUME_USED,
                    node.VOLUME_AVAILABLE,
                    node.RECOVERY_RETAINED,
                ),
                _now("Free space by brick", _BYTES, node.BRICK_FREE),
                _now("Metadata", _BYTES, node.METADATA_FREE, node.LOG_RESERVE, node.WAL_SIZE, node.VOLUME_INLINE),
                _now("Files", _COUNT, node.VOLUME_INODES, node.ORPHANS, node.TRASH_INODES),
            ),
        ),
        (
            "Protection",
            (
                _now("Bricks", _COUNT, node.BRICKS, node.BRICKS_STANDING),
                _now(
                    "Unhealthy segments",
                    _COUNT,
                    *(node.SEGMENTS_DEGRADED, node.SEGMENTS_ZERO_MARGIN, node.SEGMENTS_LOST, node.SEGMENTS_DAMAGED),
                    *(node.SEGMENTS_AT_FALLBACK, node.SHARDS_HOMELESS),
                ),
                _now("Heal and scrub backlog", _BYTES, node.HEALING_LEFT, node.SCRUB_LEFT),
                _rates("Background work", _RATE, node.BACKGROUND_BYTES, node.SHARD_REBUILT, node.REPACKED),
            ),
        ),
    ),
)
PERFORMANCE: Final = Dashboard(
    "dwfs-performance",
    "DataWarehouse FS: performance",
    (
        (
            "Mounts",
            (
                Panel(
                    "FUSE requests",
                    _PER_S,
                    (PanelQuery(BOARD.calls(mount.FUSE_SECONDS, ("operation",)), "{{operation}}"),),
                ),
                Panel(
                    "Latency",
                    _SECONDS,
                    _quantiles(mount.FUSE_SECONDS),
                ),
                Panel(
                    "p99 latency by operation",
                    _SECONDS,
                    (PanelQuery(BOARD.quantile(0.99, mount.FUSE_SECONDS, ("operation",)), "{{operation}}"),),
                ),
                _rates("Throughput", _RATE, mount.FUSE_READ, mount.FUSE_WRITTEN),
                _rates("Failures", _PER_S, mount.FUSE_ERRORS),
                _now("Dirty data", _BYTES, mount.MOUNT_DIRTY),
                _now("Mounts", _COUNT, node.MOUNTS, node.MOUNTS_EXCLUSIVE, mount.MOUNT_WAITING),
            ),
        ),
        (
            "Segments and bricks",
            (
                _rates("Bytes", _RATE, node.SEGMENT_READ, node.DIRECT_READ, node.SEGMENT_WRITTEN),
                _rates("Segments", _PER_S, node.SEGMENT_READS, node.SEGMENTS_WRITTEN),
                _rates(
                    "Degraded and hedged reads",
                    _PER_S,
                    *(node.SEGMENT_COMPUTED, node.HEDGES, node.HEDGES_WON, node.SHARDS_DAMAGED, node.SHARDS_MISSING),
                ),
                Panel(
                    "Brick faults", _PER_S, (PanelQuery(BOARD.rate(node.BRICK_FAULTS, ("brick",)), "brick {{brick}}"),)
                ),
                _now("Brick latency", _SECONDS, node.BRICK_LATENCY),
                _rates("Busy erasure coding threads", _COUNT, node.ENCODING_SECONDS, node.DECODING_SECONDS),
            ),
        ),
        (
            "Leases and caches",
            (
                Panel(
                    "Mount cache lookups",
                    _PER_S,
                    (PanelQuery(BOARD.rate(mount.CACHE_LOOKUPS, ("cache", "result")), "{{cache}}: {{result}}"),),
                ),
                Panel(
                    "Linearizable reads",
                    _PER_S,
                    (PanelQuery(BOARD.rate(node.FRESH_READS, ("by",)), "{{by}}"),),
                ),
                _now("Leases", _COUNT, node.LEASES),
                _rates("Lease recalls", _PER_S, node.LEASE_RECALLS),
            ),
        ),
        (
            "Regions",
            (
                _now("Replication lag", _SECONDS, node.GEO_LAG),
                _now("Data awaiting replication", _BYTES, node.GEO_LAG_BYTES),
                _now("Changes awaiting replication", _COUNT, node.GEO_LAG_COMMANDS),
                _now("Reachable regions", _COUNT, node.GEO_HEARD),
            ),
        ),
        (
            "Log and state store",
            (
                _rates("Log", _PER_S, node.WAL_RECORDS, node.WAL_SYNCS, node.WAL_BARRIERS),
                Panel("WAL sync latency", _SECONDS, _quantiles(node.WAL_SYNC_SECONDS)),
                _now("Follower lag (entries)", _COUNT, node.RAFT_LAG),
                _now("State store memory", _BYTES, node.STORE_PENDING, node.STORE_CACHED),
                _rates("State store disk I/O", _PER_S, node.STORE_READS, node.STORE_FLUSHED),
            ),
        ),
    ),
)
DASHBOARDS: Final = (OVERVIEW, PERFORMANCE)


def as_json(dashboard: Dashboard) -> str:
    """Return a dashboard as JSON for import into Grafana or for provisioning."""
    content: Json = {
        "uid": dashboard.uid,
        "title": dashboard.title,
        "tags": ["dwfs"],
        "schemaVersion": _SCHEMA,
        "editable": True,
        "refresh": "30s",
        "time": {"from": "now-6h", "to": "now"},
        "templating": {"list": list(_variables())},
        "panels": list(_panels(dashboard)),
    }
    return json.dumps(content, indent=1) + "\n"


def _variables() -> Iterator[Json]:
    yield {"name": "datasource", "type": "datasource", "query": "prometheus", "label": "Prometheus"}
    for name, query in (
        ("job", f"label_values({node.BUILD_INFO.name}, job)"),
        ("instance", f'label_values({node.BUILD_INFO.name}{{job=~"$job"}}, instance)'),
    ):
        yield {
            "name": name,
            "type": "query",
            "datasource": _SOURCE,
            "query": query,
            "refresh": 2,
            "includeAll": True,
            "allValue": ".*",
            "multi": True,
            "current": {"text": "All", "value": "$__all"},
        }


def _panels(dashboard: Dashboard) -> Iterator[Json]:
    """Yield the panels row by row, two or three across."""
    top = number = 0
    for title, panels in dashboard.rows:
        number += 1
        yield {"id": number, "type": "row", "title": title, "gridPos": _grid_position(0, top, _WIDTH, 1)}
        top += 1
        columns = 3 if len(panels) % 3 == 0 else 2
        width = _WIDTH // columns
        for index, panel in enumerate(panels):
            number += 1
            column, row = index % columns, index // columns
            yield _panel(panel, number, _grid_position(column * width, top + row * _HEIGHT, width, _HEIGHT))
        top += -(-len(panels) // columns) * _HEIGHT


def _grid_position(x: int, y: int, width: int, height: int) -> Json:
    return {"x": x, "y": y, "w": width, "h": height}


def _panel(panel: Panel, number: int, position: Json) -> Json:
    targets: list[Json] = [
        {"refId": chr(ord("A") + index), "expr": query.expression, "legendFormat": query.legend, "datasource": _SOURCE}
        for index, query in enumerate(panel.questions)
    ]
    return {
        "id": number,
        "type": "stat" if panel.stat else "timeseries",
        "title": panel.title,
        "datasource": _SOURCE,
        "gridPos": position,
        "fieldConfig": {"defaults": {"unit": panel.unit, "min": 0}, "overrides": []},
        "targets": targets,
    }
