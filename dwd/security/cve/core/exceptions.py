"""Exceptions: vulnerabilities that are accepted for a stated reason and a limited time."""

import re
import tomllib
from datetime import UTC, date, datetime
from typing import Final

import msgspec

from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import BadRequest, Refusal
from dwd.model.quantities import parse_duration
from dwd.model.units import DAY_S
from dwd.security.cve.core.advisory import normalized
from dwd.wire.admin.cve import CveException, CveIgnoreRequest, Vulnerability

EXCEPTIONS_MAX: Final = 1000
_DAYS_MAX: Final = 366
_REASON_MAX: Final = 1000


class _Entry(msgspec.Struct, forbid_unknown_fields=True):
    id: str
    until: date
    reason: str
    package: str = ""


class _File(msgspec.Struct, forbid_unknown_fields=True):
    ignore: tuple[_Entry, ...] = ()


def decode_exceptions(raw: bytes, now: float) -> tuple[CveException, ...]:
    """Decode a TOML file of exceptions, including expired ones. Raises BadRequest."""
    try:
        entries = msgspec.convert(tomllib.loads(raw.decode()), _File).ignore
    except (*UNDECODABLE, ValueError) as error:
        raise BadRequest(f"not a valid file of exceptions: {error}") from error
    if len(entries) > EXCEPTIONS_MAX:
        raise BadRequest(f"there are more than {EXCEPTIONS_MAX} exceptions")
    return tuple(_checked(entry, _end_of(entry.until), now) for entry in entries)


def new_exception(request: CveIgnoreRequest, now: float) -> CveException:
    """Return the exception that a command asks for. Raises BadRequest."""
    try:
        is_day = "-" in request.until
        expires = _end_of(date.fromisoformat(request.until)) if is_day else int(now + parse_duration(request.until))
    except (ValueError, Refusal) as error:
        raise BadRequest(f"--expires {request.until} is neither a day (YYYY-MM-DD) nor a duration (30d)") from error
    if expires <= now:
        raise BadRequest(f"--expires {request.until} is in the past")
    return _checked(request, expires, now)


def _end_of(day: date) -> int:
    return int(datetime(day.year, day.month, day.day, tzinfo=UTC).timestamp()) + DAY_S - 1


def _checked(entry: _Entry | CveIgnoreRequest, expires: int, now: float) -> CveException:
    if not re.fullmatch(r"[A-Za-z][\w.]{0,30}-[\w.:-]{1,160}", entry.id):
        raise BadRequest(f"{entry.id!r} is not the id of a vulnerability, such as CVE-2030-1234")
    if not re.fullmatch(r"[\w.-]{0,200}", entry.package):
        raise BadRequest(f"{entry.package!r} is not the name of a package")
    if not 0 < len(entry.reason.strip()) <= _REASON_MAX:
        raise BadRequest(f"the exception for {entry.id} needs a reason of 1 to {_REASON_MAX} characters")
    if expires > now + (_DAYS_MAX + 1) * DAY_S:
        raise BadRequest(f"the exception for {entry.id} must expire within {_DAYS_MAX} days")
    return CveException(id=entry.id, package=normalized(entry.package), expires=expires, reason=entry.reason.strip())


def covers(exception: CveException, found: Vulnerability) -> bool:
    """Return whether an exception names a vulnerability, by any of its ids."""
    ids = (id_.lower() for id_ in (found.id, *found.aliases))
    return exception.package in {"", found.package, normalized(found.library)} and exception.id.lower() in ids
