"""Decoding of the files that people write: text in the encodings that editors save, and TOML of bounded complexity."""

import codecs
import re
import tomllib
from typing import Final

from dwd.model.errors import BadConfig
from dwd.model.validation import InvalidInput, check_text

NESTING_MAX: Final = 16  # of arrays and tables, and of the parts of a dotted key
ITEMS_MAX: Final = 20_000  # keys, key parts, tables and array elements in one file
_MESSAGE_MAX: Final = 300
_MARKS: Final = (  # the mark of UTF-32LE begins with that of UTF-16LE
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "utf-32"),
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "utf-16"),
)
_UNMARKED: Final = {(False, True): "utf-16-le", (True, False): "utf-16-be"}  # by which of the first two bytes is zero
_TOKEN: Final = re.compile(
    r'''""".*?(?:"{3,5}|\Z)|"[^"\n]*"?|''' r"""'''.*?(?:'{3,5}|\Z)|'[^'\n]*'?|#[^\n]*|\n+|[][{}.=,]""", re.DOTALL
)
_NOT_UTF8: Final = re.compile("[\udc80-\udcff]")


def decode_text(raw: bytes) -> str:
    """Decode UTF-8, UTF-16 or UTF-32, and return the text with LF line ends and no byte order mark.

    Bytes that are not UTF-8 become surrogates, as in file names, because they may be in a comment.

    Raises:
        BadConfig: the file is not text.
    """
    unmarked = _UNMARKED.get((raw[:1] == b"\0", raw[1:2] == b"\0"), "utf-8")
    encoding = next((name for marks, name in _MARKS if raw.startswith(marks)), unmarked)
    try:
        text = raw.decode(encoding, "surrogateescape" if encoding == "utf-8" else "strict")
        check_text("the file", text)
    except UnicodeDecodeError as error:
        raise BadConfig(f"byte {error.start} is not valid text; save the file as UTF-8") from error
    except InvalidInput as error:
        raise BadConfig(f"{error}; save it as UTF-8") from error
    return text.lstrip("\ufeff").removesuffix("\x1a").replace("\r\n", "\n").replace("\r", "\n")


def decode_toml(text: str) -> dict[str, object]:
    """Parse the result of decode_text() as TOML. Raises BadConfig."""
    _check_complexity(text)
    try:
        table = tomllib.loads(text)
    except ValueError as error:  # a number with thousands of digits is a plain ValueError
        raise BadConfig(f"not valid TOML: {abridged(error)}") from error
    try:
        _check_strings("", table)
    except InvalidInput as error:
        raise BadConfig(abridged(error)) from error
    return table


def abridged(error: Exception) -> str:
    """Return a message that may quote a very long key or value, without its middle."""
    text, half = str(error), _MESSAGE_MAX // 2
    return text if len(text) <= _MESSAGE_MAX else f"{text[:half]}...{text[-half:]}"


def _check_complexity(text: str) -> None:
    """Refuse what tomllib cannot parse cheaply: its memory use is quadratic in the parts of a dotted key."""
    depth = dots = items = 0
    for found in _TOKEN.finditer(text.replace("\\\\", "__").replace('\\"', "__")):
        first, problem = found[0][0], ""
        if first in "\"'":
            problem = "the text is not valid UTF-8; save the file as UTF-8" if _NOT_UTF8.search(found[0]) else ""
        elif first != "#":
            dots = dots + 1 if first == "." else 0
            depth += (first in "[{") - (first in "]}")
            items += first in "[{.=,"
        if dots >= NESTING_MAX:
            problem = f"a dotted key must not have more than {NESTING_MAX} parts"
        elif depth > NESTING_MAX:
            problem = f"values must not be nested more than {NESTING_MAX} levels deep"
        elif items > ITEMS_MAX:
            problem = f"the file must not have more than {ITEMS_MAX} keys and values"
        if problem:
            line = text.count("\n", 0, found.start()) + 1
            raise BadConfig(f"line {line}: {problem}")


def _check_strings(key: str, value: object) -> None:
    if isinstance(value, str):
        check_text(key, value)
    elif isinstance(value, list):
        for item in value:
            _check_strings(key, item)
    elif isinstance(value, dict):
        for name, item in value.items():
            check_text("a key", name)
            _check_strings(name, item)
