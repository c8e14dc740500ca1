"""An OTLP encoder for spans: the ExportTraceServiceRequest protobuf for POST /v1/traces.

It follows opentelemetry-proto v1 (collector/trace/v1, trace/v1, common/v1, resource/v1). ADR 13 explains why no SDK is
used. A test decodes the output with the published classes.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final
from urllib.parse import SplitResult, urlsplit

from dwd.model.cluster import is_host
from dwd.model.errors import BadConfig
from dwd.model.trace import Span

CONTENT_TYPE: Final = "application/x-protobuf"
PORTS: Final = {"http": 80, "https": 443}  # default ports
_VARINT, _FIXED64, _BYTES = 0, 1, 2  # protobuf wire types
_STATUS_ERROR: Final = 2
_MORE: Final = 0x80
_SCOPE: Final = "dwfs"


def parse_endpoint(text: str) -> SplitResult:
    """Parse the collector's URL. Raises BadConfig if it is not a valid http:// or https:// URL."""
    try:
        found = urlsplit(text)
        port = found.port
    except ValueError as error:
        raise BadConfig(f"{text!r}: {error}") from error
    sound = (
        found.scheme in PORTS and is_host(found.hostname or "") and port != 0 and not (found.username or found.fragment)
    )
    if not sound or not text.isascii() or not text.isprintable() or " " in text:
        raise BadConfig(f"{text!r} is not a valid URL; expected one such as http://127.0.0.1:4318/v1/traces")
    return found


def encode_spans(groups: Iterable[tuple[Mapping[str, str], Sequence[Span]]]) -> bytes:
    """Encode an export request from pairs of resource attributes (such as service.name) and spans."""
    return b"".join(_message(1, _resource_spans(about, spans)) for about, spans in groups)


def _resource_spans(about: Mapping[str, str], spans: Sequence[Span]) -> bytes:
    resource = b"".join(_attributes(1, about))
    scope = _text(1, _SCOPE)
    return _message(1, resource) + _message(2, _message(1, scope) + b"".join(_message(2, _span(one)) for one in spans))


def _span(span: Span) -> bytes:
    parts = [
        _message(1, span.trace),
        _message(2, span.id),
        _message(4, span.parent) if span.parent else b"",
        _text(5, span.name),
        _number(6, span.kind),
        _fixed64(7, span.begun_ns),
        _fixed64(8, span.ended_ns),
        *_attributes(9, span.facts),
        _message(15, _text(2, span.failure) + _number(3, _STATUS_ERROR)) if span.failure else b"",
    ]
    return b"".join(parts)


def _attributes(field: int, facts: Mapping[str, str | int] | Mapping[str, str]) -> Iterator[bytes]:
    for key, value in facts.items():
        shown = _text(1, value) if isinstance(value, str) else _number(3, value)
        yield _message(field, _text(1, key) + _message(2, shown))


def _text(field: int, text: str) -> bytes:
    return _message(field, text.encode("utf-8", "backslashreplace"))


def _message(field: int, content: bytes) -> bytes:
    return _varint(field << 3 | _BYTES) + _varint(len(content)) + content


def _number(field: int, value: int) -> bytes:
    return _varint(field << 3 | _VARINT) + _varint(value % (1 << 64))


def _fixed64(field: int, value: int) -> bytes:
    return _varint(field << 3 | _FIXED64) + value.to_bytes(8, "little")


def _varint(value: int) -> bytes:
    found = bytearray()
    while value >= _MORE:
        found.append(value & (_MORE - 1) | _MORE)
        value >>= 7
    found.append(value)
    return bytes(found)
