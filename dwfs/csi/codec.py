"""Protobuf encoding of the messages, with descriptors that are derived from their annotations."""

from typing import Final, TypeVar, get_args, get_origin

import msgspec
from google.protobuf import descriptor_pb2, json_format, message_factory
from google.protobuf.message import DecodeError

from dwfs.csi.errors import CallError, Status
from dwfs.csi.messages import Message

_M = TypeVar("_M", bound=Message)
_SCALARS: Final = {str: "TYPE_STRING", int: "TYPE_INT64", bool: "TYPE_BOOL"}  # int32 and enums are encoded like int64


def _field(name: str, number: int, kind: type) -> dict[str, object]:
    origin = get_origin(kind)
    field = {"name": name, "number": number, "label": "LABEL_REPEATED" if origin in {tuple, dict} else "LABEL_OPTIONAL"}
    if origin is dict:
        return field | {"type": "TYPE_MESSAGE", "type_name": _entry_name(name)}
    item = get_args(kind)[0] if origin else kind
    if item in _SCALARS:
        return field | {"type": _SCALARS[item]}
    return field | {"type": "TYPE_MESSAGE", "type_name": f".dwfs.{item.__name__}"}


def _entry_name(field: str) -> str:
    return field.title().replace("_", "") + "Entry"


def _descriptor(message: type[Message]) -> dict[str, object]:
    fields, entries = [], []
    for field in msgspec.structs.fields(message):
        kind, number = get_args(field.type)
        fields.append(_field(field.name, number, kind))
        if get_origin(kind) is dict:
            pair = [_field("key", 1, str), _field("value", 2, str)]
            entries.append({"name": _entry_name(field.name), "field": pair, "options": {"map_entry": True}})
    return {"name": message.__name__, "field": fields, "nested_type": entries}


_FILE: Final = descriptor_pb2.FileDescriptorProto(
    name="dwfs.proto", package="dwfs", syntax="proto3", message_type=list(map(_descriptor, Message.__subclasses__()))
)
_CLASSES: Final = message_factory.GetMessages([_FILE])


def encode(message: Message) -> bytes:
    """Return the encoding of a message."""
    encoded: bytes = _CLASSES[f"dwfs.{type(message).__name__}"](**msgspec.to_builtins(message)).SerializeToString()
    return encoded


def decode(kind: type[_M], encoded: bytes) -> _M:
    """Decode a message, ignoring undeclared fields. Raises CallError."""
    try:
        parsed = _CLASSES[f"dwfs.{kind.__name__}"].FromString(encoded)
    except DecodeError as error:
        raise CallError(Status.INVALID_ARGUMENT, f"the message is malformed: {error}") from error
    fields = json_format.MessageToDict(parsed, preserving_proto_field_name=True)
    return msgspec.convert(fields, kind, strict=False)  # the integers are strings here
