"""A collector of traces for tests: OTLP over HTTP, read with the classes that OpenTelemetry publishes."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import attrs
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest


@attrs.frozen
class Seen:
    """A span as it was received."""

    service: str
    instance: str
    name: str
    kind: int
    trace: bytes
    id: bytes
    parent: bytes
    seconds: float
    failure: str
    facts: dict[str, str | int]


@attrs.define(eq=False)
class Collector:
    """What was received so far, and where it listens."""

    port: int = 0
    status: int = 200
    spans: list[Seen] = attrs.field(factory=list)
    posts: int = 0
    headers: dict[str, str] = attrs.field(factory=dict)  # of each response
    answer: bytes = b""

    @property
    def endpoint(self) -> str:
        """For `trace_endpoint`."""
        return f"http://127.0.0.1:{self.port}/v1/traces"

    def chain(self, span: Seen) -> list[Seen]:
        """A span, what asked for it, and so on up to the first, within its trace."""
        found = [span]
        while found[-1].parent:
            above = [one for one in self.spans if (one.trace, one.id) == (span.trace, found[-1].parent)]
            if not above:
                return found
            found.append(above[0])
        return found


def read_spans(body: bytes) -> Iterator[Seen]:
    """The spans of a request."""
    for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
        about = {one.key: one.value.string_value for one in resource.resource.attributes}
        for scope in resource.scope_spans:
            for one in scope.spans:
                facts: dict[str, str | int] = {
                    fact.key: getattr(fact.value, str(fact.value.WhichOneof("value"))) for fact in one.attributes
                }
                yield Seen(
                    *(about["service.name"], about["service.instance.id"], one.name, one.kind),
                    *(one.trace_id, one.span_id, one.parent_span_id),
                    (one.end_time_unix_nano - one.start_time_unix_nano) / 1e9,
                    one.status.message if one.status.code == 2 else "",
                    facts,
                )


@contextmanager
def collecting() -> Iterator[Collector]:
    """One that listens on the loopback."""
    collector = Collector()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            assert self.headers["Content-Type"] == "application/x-protobuf"
            collector.posts += 1
            if collector.status == 200:
                collector.spans.extend(read_spans(body))
            self.send_response(collector.status)
            for name, value in collector.headers.items():
                self.send_header(name, value)
            self.send_header("Content-Length", str(len(collector.answer)))
            self.end_headers()
            self.wfile.write(collector.answer)

        def log_message(self, *_: object) -> None:
            """Say nothing."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    collector.port = server.server_address[1]
    thread = threading.Thread(target=server.serve_forever, args=(0.05,))
    thread.start()
    try:
        yield collector
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
