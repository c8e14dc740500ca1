"""The gateway's Prometheus metrics, and the log of rejected input."""

import logging
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, ProcessCollector

_SECONDS: Final = (0.001, 0.005, 0.025, 0.1, 0.5, 2.5, 10.0, 60.0)

log = logging.getLogger("dwfs.gateway")


class GatewayMetrics:
    """The metrics of one gateway. The label `api` is rest or s3."""

    def __init__(self) -> None:
        self.registry = registry = CollectorRegistry()
        ProcessCollector(registry=registry)
        self.requests = Counter(
            "dwfs_gateway_requests", "Requests by response status", ("api", "method", "status"), registry=registry
        )
        self.duration = Histogram(
            "dwfs_gateway_request_seconds", "Request duration", ("api",), buckets=_SECONDS, registry=registry
        )
        self.bytes = Counter("dwfs_gateway_bytes", "Bytes of HTTP traffic", ("api", "direction"), registry=registry)
        self.connections = Gauge("dwfs_gateway_connections", "Open connections", ("api",), registry=registry)
        self._rejected = Counter(
            "dwfs_input_rejected", "Requests rejected by validation", ("boundary", "reason"), registry=registry
        )

    def reject(self, api: str, reason: str, client: str) -> None:
        """Count and log a rejected request. The input is not logged, because it may hold file names or secrets."""
        self._rejected.labels(api, reason).inc()
        log.warning(f"rejected a request ({reason}) to the %s interface from %s", api, client)  # noqa: G004  one event per reason
