"""The XML documents of the S3 protocol: a bounded parser for requests, and an escaping writer for responses."""

import io
import re
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Final, TypeAlias
from xml.etree.ElementTree import Element, ParseError

from defusedxml import ElementTree

from dwd.model.units import MIB
from dwd.model.validation import InvalidInput, Reason
from dwfs.gateway.core.s3_errors import S3Error

BYTES_MAX: Final = 4 * MIB  # 10,000 parts with checksums, or 1000 keys of 1024 bytes
DEPTH_MAX: Final = 8
ELEMENTS_MAX: Final = 60_000
_NAMESPACE: Final = "http://s3.amazonaws.com/doc/2006-03-01/"
_ESCAPES: Final = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&quot;", "\r": "&#13;"})
_SPECIAL: Final = re.compile(r'[&<>"\r]')
_FORBIDDEN: Final = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)

# An element is its name and its content. A content of None leaves it out.
Field: TypeAlias = "tuple[str, str | int | bool | Iterable[Field] | None]"


def parse(body: bytes, root: str) -> Element:
    """Parse a document without a DTD and remove the namespaces from its tags. Raises S3Error, InvalidInput."""
    depth, elements = 0, []
    try:
        for event, element in ElementTree.iterparse(io.BytesIO(body), ("start", "end"), forbid_dtd=True):
            depth += 1 if event == "start" else -1
            if event == "start":
                elements.append(element)
            if depth > DEPTH_MAX:
                raise InvalidInput(Reason.TOO_DEEP, f"XML must not be nested more than {DEPTH_MAX} levels deep")
            if len(elements) > ELEMENTS_MAX:
                raise InvalidInput(Reason.TOO_LARGE, f"XML must not have more than {ELEMENTS_MAX} elements")
    except (ParseError, ValueError, LookupError) as error:  # defusedxml raises ValueError; LookupError: the encoding
        raise S3Error("MalformedXML", "the body is not well-formed XML, or has a DTD") from error
    for element in elements:
        element.tag = element.tag.rpartition("}")[2]
    document: Element = elements[0]
    if document.tag != root:
        raise S3Error("MalformedXML", f"the root element must be {root}")
    return document


def is_representable(text: str) -> bool:
    """Return whether XML 1.0 can carry a text. It has no escape for most control characters."""
    return _FORBIDDEN.search(text) is None


def write(root: str, content: str | Iterable[Field], *, namespace: bool = True) -> bytes:
    """Return a document. A character that XML cannot carry becomes U+FFFD."""
    parts = ['<?xml version="1.0" encoding="UTF-8"?>\n', f'<{root} xmlns="{_NAMESPACE}">' if namespace else f"<{root}>"]
    _append(parts, content)
    return _FORBIDDEN.sub("\ufffd", "".join((*parts, f"</{root}>"))).encode()


def timestamp(time_ns: int) -> str:
    """Format a time in whole seconds, so that it equals the Last-Modified header."""
    return f"{_EPOCH + timedelta(seconds=time_ns // 10**9):%Y-%m-%dT%H:%M:%S}.000Z"


def _append(parts: list[str], content: str | int | Iterable[Field]) -> None:
    if isinstance(content, str):
        parts.append(content.translate(_ESCAPES) if _SPECIAL.search(content) else content)
    elif isinstance(content, int):
        parts.append(str(content).lower())
    else:
        for name, value in content:
            if value is not None:
                parts.append(f"<{name}>")
                _append(parts, value)
                parts.append(f"</{name}>")
