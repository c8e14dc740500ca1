"""The parser for quantities that people type, in options and configuration files."""

import re
from decimal import Decimal
from typing import Final

from dwd.model.errors import Refusal

SIZE_MAX: Final = (1 << 63) - 1
_SIZE: Final = re.compile(r"([0-9]{1,19}(?:\.[0-9]{1,9})?)\s*(?:([KMGTP])(iB?|B)?|B)?", re.ASCII | re.IGNORECASE)
_PREFIXES: Final = "KMGTP"


def parse_size(text: str) -> int:
    """Parse a size into bytes. As in GNU tools, G and GiB are 2**30 bytes, and GB is 10**9. Raises Refusal."""
    found = _SIZE.fullmatch(text.strip())
    if found is None:
        raise Refusal(f"{text[:40]!r} is not a size; use a value such as 4096, 50M, 1.5G, 1GB or 10 GiB")
    base = 1000 if (found[3] or "").upper() == "B" else 1024
    size = int(Decimal(found[1]) * base ** (_PREFIXES.index(found[2].upper()) + 1 if found[2] else 0))
    if size > SIZE_MAX:
        raise Refusal(f"{text!r} is too large")
    return size
