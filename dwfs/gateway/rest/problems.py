"""Error responses of the REST interface (RFC 9457)."""

import errno
from http import HTTPStatus
from typing import Final

import msgspec
from starlette.responses import Response

from dwd.model import errors
from dwd.model.errors import DwError, Fault, NamespaceRefusal
from dwd.model.escaping import shown_text
from dwd.model.validation import InvalidInput, Reason
from dwd.wire.admin.protocol import Failed, UnknownAdminCommand
from dwd.wire.admin.remedies import REMEDIES
from dwfs.client.replies import DaemonFault
from dwfs.gateway.core.conditions import PreconditionFailed, RangeNotSatisfiable
from dwfs.gateway.filesystem import describe
from dwfs.gateway.http.exchange import Exchange, NoRoute

MEDIA_TYPE: Final = "application/problem+json"
_BY_ERRNO: Final = {
    **dict.fromkeys((errno.EACCES, errno.EPERM, errno.EROFS), HTTPStatus.FORBIDDEN),
    **dict.fromkeys((errno.EINVAL, errno.ENAMETOOLONG, errno.ELOOP, errno.E2BIG), HTTPStatus.BAD_REQUEST),
    **dict.fromkeys((errno.ENOSPC, errno.EDQUOT), HTTPStatus.INSUFFICIENT_STORAGE),
    **dict.fromkeys((errno.ESTALE, errno.EAGAIN), HTTPStatus.SERVICE_UNAVAILABLE),
    errno.ENOENT: HTTPStatus.NOT_FOUND,
    errno.EFBIG: HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    errno.EIO: HTTPStatus.INTERNAL_SERVER_ERROR,
}  # any other errno is a conflict with the state of the files
_BY_REASON: Final = {
    Reason.TOO_LARGE: HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    Reason.RATE: HTTPStatus.TOO_MANY_REQUESTS,
    Reason.SLOW_CLIENT: HTTPStatus.REQUEST_TIMEOUT,
}
_NOT_FOUND: Final = (errors.NotFound, errors.UnknownBrick, errors.UnknownNode, errors.UnknownRegion)
_BY_CODE: Final = {
    **{error.code: HTTPStatus.NOT_FOUND for error in (*_NOT_FOUND, errors.UnknownConflict, UnknownAdminCommand)},
    **{error.code: HTTPStatus.BAD_REQUEST for error in (errors.Refusal, errors.BadRequest, errors.BadConfig)},
    **{
        error.code: HTTPStatus.SERVICE_UNAVAILABLE
        for error in (errors.Unreachable, errors.Overloaded, errors.NotLeader, errors.Stalled)
    },
    errors.SqlInvalid.code: HTTPStatus.BAD_REQUEST,
    errors.SqlDenied.code: HTTPStatus.FORBIDDEN,
    errors.SqlLimit.code: HTTPStatus.UNPROCESSABLE_ENTITY,
    errors.RateLimited.code: HTTPStatus.TOO_MANY_REQUESTS,
    InvalidInput.code: HTTPStatus.BAD_REQUEST,
    errors.Unauthenticated.code: HTTPStatus.UNAUTHORIZED,
    errors.NotPermitted.code: HTTPStatus.FORBIDDEN,
    errors.NoSpace.code: HTTPStatus.INSUFFICIENT_STORAGE,
    PreconditionFailed.code: HTTPStatus.PRECONDITION_FAILED,
    RangeNotSatisfiable.code: HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE,
}


class Problem(msgspec.Struct, frozen=True, omit_defaults=True):
    """An error. `code` is stable, and `errno` names the POSIX error of a file operation."""

    type: str
    title: str
    status: int
    detail: str
    code: str
    request_id: str
    errno: str = ""
    remedy: str = ""


def error_response(exchange: Exchange, error: DwError) -> Response:
    """Return the response for an error."""
    code = error.reported if isinstance(error, DaemonFault) else error.code
    status, detail, name, headers = _status(code, fault=isinstance(error, Fault)), str(error), "", {}
    if isinstance(error, NamespaceRefusal):
        status, name = _BY_ERRNO.get(error.number, HTTPStatus.CONFLICT), errno.errorcode[error.number]
        detail = describe(error)
    elif isinstance(error, errors.NoSpace):
        name = "ENOSPC"
    elif isinstance(error, InvalidInput):
        status = _BY_REASON.get(error.reason, status)
    elif isinstance(error, NoRoute):
        status, headers = HTTPStatus(error.status), dict(error.headers)
    elif isinstance(error, RangeNotSatisfiable):
        headers = {"content-range": f"bytes */{error.size}"}
    remedy = REMEDIES.get(code, "") if isinstance(error, Fault) else ""
    return _response(_problem(exchange, status, code, detail, remedy, name), headers)


def failure_response(exchange: Exchange, failure: Failed) -> Response:
    """Return the response for an admin command that the daemon refused or could not complete."""
    status = _status(failure.code, fault=failure.fault)
    return _response(_problem(exchange, status, failure.code, failure.message, failure.remedy, ""), {})


def _status(code: str, *, fault: bool) -> HTTPStatus:
    return _BY_CODE.get(code, HTTPStatus.INTERNAL_SERVER_ERROR if fault else HTTPStatus.CONFLICT)


def _problem(exchange: Exchange, status: HTTPStatus, code: str, detail: str, remedy: str, name: str) -> Problem:
    return Problem(f"urn:dwfs:error:{code}", status.phrase, status, shown_text(detail), code, exchange.id, name, remedy)


def _response(problem: Problem, headers: dict[str, str]) -> Response:
    if problem.status == HTTPStatus.UNAUTHORIZED:
        headers["www-authenticate"] = 'Bearer realm="dwfs"'
    if problem.status in {HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE}:
        headers["retry-after"] = "1"
    return Response(msgspec.json.encode(problem), problem.status, headers, MEDIA_TYPE)
