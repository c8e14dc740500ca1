"""Conditional and range requests (RFC 9110, sections 13 and 14)."""

import re
from collections.abc import Mapping
from datetime import UTC
from email.utils import formatdate, parsedate_to_datetime
from typing import Final

import attrs

from dwd.model.errors import Refusal
from dwd.model.units import NS_PER_S

_RANGE: Final = re.compile(r"bytes\s*=\s*([0-9]{0,30})-([0-9]{0,30})", re.ASCII | re.IGNORECASE)


class PreconditionFailed(Refusal):
    """A condition of the request, such as If-Match, is false."""

    code = "precondition-failed"


class RangeNotSatisfiable(Refusal):
    """The requested range begins at or after the end of the file."""

    code = "range-not-satisfiable"

    def __init__(self, size: int) -> None:
        super().__init__(f"the range is outside the file, which has {size} bytes")
        self.size = size


@attrs.frozen
class Validators:
    """The entity tag, without quotes, and the modification time of a file."""

    etag: str
    mtime_ns: int

    @property
    def modified_s(self) -> int:
        """The modification time at the resolution of an HTTP date."""
        return self.mtime_ns // NS_PER_S

    def headers(self) -> dict[str, str]:
        """Return the response headers that carry the validators."""
        return {"etag": f'"{self.etag}"', "last-modified": formatdate(self.modified_s, usegmt=True)}


@attrs.frozen
class Conditions:
    """The preconditions of a request."""

    match: str | None = None
    none_match: str | None = None
    modified_since: int | None = None
    unmodified_since: int | None = None

    @classmethod
    def parse(cls, headers: Mapping[str, str], prefix: str = "") -> "Conditions":
        """Read the conditional headers, whose names may have a prefix. An invalid date is ignored."""
        return cls(
            headers.get(f"{prefix}if-match"),
            headers.get(f"{prefix}if-none-match"),
            parse_date(headers.get(f"{prefix}if-modified-since")),
            parse_date(headers.get(f"{prefix}if-unmodified-since")),
        )

    @property
    def restricts_change(self) -> bool:
        """Whether `check_change` can fail."""
        return self.match is not None or self.none_match is not None or self.unmodified_since is not None

    def is_unmodified(self, current: Validators) -> bool:
        """Return whether a read must be answered with 304. Raises PreconditionFailed."""
        self._check_unchanged(current)
        if self.none_match is not None:
            return _lists(self.none_match, current.etag, weak=True)
        return self.modified_since is not None and current.modified_s <= self.modified_since

    def check_change(self, current: Validators | None) -> None:
        """Raise PreconditionFailed unless a file, or its absence, may be changed."""
        if current is None:
            if self.match is not None:
                raise PreconditionFailed("If-Match requires that the file exists")
            return
        self._check_unchanged(current)
        if self.none_match is not None and _lists(self.none_match, current.etag, weak=True):
            raise PreconditionFailed("the file exists and matches If-None-Match")

    def _check_unchanged(self, current: Validators) -> None:
        if self.match is not None:
            if not _lists(self.match, current.etag, weak=False):
                raise PreconditionFailed("the file's entity tag does not match If-Match")
        elif self.unmodified_since is not None and current.modified_s > self.unmodified_since:
            raise PreconditionFailed("the file was modified after the date in If-Unmodified-Since")


def _lists(header: str, etag: str, *, weak: bool) -> bool:
    """Return whether a list of entity tags includes one. S3 clients may leave out the quotes."""
    tags = [tag.strip() for tag in header.split(",")]
    return "*" in tags or any((tag.removeprefix("W/") if weak else tag).strip('"') == etag for tag in tags)


def parse_date(text: str | None) -> int | None:
    """Parse an HTTP date into seconds since 1970. Return None if it is absent or invalid."""
    if not text:
        return None
    try:
        moment = parsedate_to_datetime(text)
        return int((moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp())
    except (ValueError, OverflowError):
        return None


def select_range(headers: Mapping[str, str], current: Validators, size: int) -> range | None:
    """Return the requested byte range, or None for the whole file. Raises RangeNotSatisfiable.

    An invalid Range header is ignored, and so is one with several ranges.
    """
    found = _RANGE.fullmatch(headers.get("range", ""))
    if found is None or not (found[1] or found[2]):
        return None
    if (condition := headers.get("if-range")) is not None and condition != f'"{current.etag}"':
        return None  # a date is too coarse to prove that the file is unchanged
    if found[1] and found[2] and int(found[2]) < int(found[1]):
        return None
    start = int(found[1]) if found[1] else max(0, size - int(found[2]))
    if start >= size:
        raise RangeNotSatisfiable(size)
    return range(start, min(size, int(found[2]) + 1) if found[1] and found[2] else size)
