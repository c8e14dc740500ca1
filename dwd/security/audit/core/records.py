"""Audit events, and the canonical JSON records that are the leaves of a log's tree."""

from typing import Final

import msgspec

from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import AuditDamaged
from dwd.model.escaping import shown_name, shown_text
from dwd.wire.admin.audit import OK, EventKind, GatewayEvent, TimeMs

_TEXT_CHARACTERS_MAX: Final = 20_000  # holds the longest path, even if every byte is escaped
_DETAILS_MAX: Final = 32
_DETAIL_CHARACTERS_MAX: Final = 24_000  # in all details together


class Event(msgspec.Struct, frozen=True, kw_only=True):
    """Something that happened. It must not contain secrets."""

    kind: EventKind
    action: str
    outcome: str = OK  # or an error code
    user: str = ""
    source: str = ""  # the client's address
    via: str = ""  # the interface, such as s3
    path: str = ""  # escaped by shown_name()
    detail: dict[str, str] = {}
    time_ms: TimeMs = 0  # 0 stands for the time at which it is recorded


class Record(Event, frozen=True, kw_only=True):
    """An event at its position in a log, counted from zero."""

    seq: int


_encode: Final = msgspec.json.Encoder(order="sorted").encode
_decode: Final = msgspec.json.Decoder(Record).decode


def encode_record(event: Event, seq: int) -> bytes:
    """Return a record as one line of JSON with sorted keys and no white space. Text is made printable and bounded."""
    fields = msgspec.structs.asdict(event)
    for name in ("action", "outcome", "user", "source", "via", "path"):
        fields[name] = _bounded(fields[name], _TEXT_CHARACTERS_MAX)
    detail, remaining_characters = {}, _DETAIL_CHARACTERS_MAX
    for name, value in list(event.detail.items())[:_DETAILS_MAX]:
        detail[_bounded(name, 64)] = kept = _bounded(value, max(remaining_characters, 64))
        remaining_characters -= len(kept)
    return _encode({**fields, "detail": detail, "seq": seq})


def decode_record(line: bytes) -> Record:
    """Decode a record. Raises AuditDamaged."""
    try:
        return _decode(line)
    except UNDECODABLE as error:
        raise AuditDamaged("an audit record is malformed") from error


def event_of(sent: GatewayEvent) -> Event:
    """Return the event that a gateway has sent."""
    return Event(
        kind=sent.kind,
        action=sent.action,
        outcome=sent.outcome,
        user=sent.user,
        source=sent.source,
        via=sent.via,
        path=escaped_path(sent.path),
        detail={**sent.detail, "target": escaped_path(sent.target)} if sent.target else sent.detail,
        time_ms=sent.time_ms,
    )


def escaped_path(path: bytes) -> str:
    """Return a path as it is recorded."""
    if path.isascii() and (text := path.decode()).isprintable() and "\\" not in text:
        return text  # most paths; shown_name() is slow
    return shown_name(path)


def _bounded(text: str, limit: int) -> str:
    text = shown_text(text)
    return text if len(text) <= limit else text[:limit] + "..."
