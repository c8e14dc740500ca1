"""Error responses of the S3 interface."""

import errno
from typing import Final

from starlette.responses import Response

from dwd.model import errors
from dwd.model.errors import DwError, NamespaceRefusal
from dwd.model.escaping import shown_text
from dwd.model.validation import InvalidInput, Reason
from dwfs.client.replies import DaemonFault
from dwfs.gateway.core import s3_xml
from dwfs.gateway.core.conditions import PreconditionFailed, RangeNotSatisfiable
from dwfs.gateway.core.s3_errors import S3Error
from dwfs.gateway.filesystem import describe
from dwfs.gateway.http.exchange import Exchange, NoRoute

_CONFLICTS: Final = frozenset({errno.ENOTDIR, errno.EISDIR, errno.EEXIST, errno.ENXIO})
_BY_ERRNO: Final = {
    **dict.fromkeys((errno.EACCES, errno.EPERM, errno.EROFS), "AccessDenied"),
    **dict.fromkeys((errno.ESTALE, errno.EAGAIN), "ServiceUnavailable"),
    errno.ENOENT: "NoSuchKey",
    errno.ENOSPC: "InsufficientStorage",
    errno.EDQUOT: "QuotaExceeded",
    errno.EFBIG: "EntityTooLarge",
    errno.EOPNOTSUPP: "NotImplemented",
    errno.EIO: "InternalError",
}
_BY_REASON: Final = {
    Reason.TOO_LONG: "KeyTooLongError",
    Reason.TOO_LARGE: "EntityTooLarge",
    Reason.RATE: "SlowDown",
    Reason.SLOW_CLIENT: "RequestTimeout",
}
_BY_CODE: Final = {
    **{error.code: "ServiceUnavailable" for error in (errors.Unreachable, errors.NotLeader, errors.Stalled)},
    errors.Overloaded.code: "SlowDown",
    errors.Unauthenticated.code: "InvalidAccessKeyId",
    errors.NotPermitted.code: "AccessDenied",
    errors.NoSpace.code: "InsufficientStorage",
    PreconditionFailed.code: "PreconditionFailed",
    RangeNotSatisfiable.code: "InvalidRange",
    NoRoute.code: "MethodNotAllowed",
}


def as_s3_error(error: DwError) -> S3Error:
    """Translate an error into an S3 error."""
    if isinstance(error, S3Error):
        return error
    if isinstance(error, NamespaceRefusal) and error.number in _CONFLICTS:
        return S3Error("KeyConflict", f"{describe(error)}; a name cannot be both an object and a prefix of other keys")
    if isinstance(error, NamespaceRefusal):
        return S3Error(_BY_ERRNO.get(error.number, "InvalidRequest"), describe(error))
    if isinstance(error, InvalidInput):
        return S3Error(_BY_REASON.get(error.reason, "InvalidArgument"), str(error))
    code = error.reported if isinstance(error, DaemonFault) else error.code
    return S3Error(_BY_CODE.get(code, "InternalError"), str(error))


def error_response(exchange: Exchange, error: DwError) -> Response:
    """Return the response for an error."""
    failure = as_s3_error(error)
    fields = [("Code", failure.s3_code), ("Message", shown_text(str(failure))), ("RequestId", exchange.id)]
    headers = {"content-range": f"bytes */{error.size}"} if isinstance(error, RangeNotSatisfiable) else None
    return Response(s3_xml.write("Error", fields, namespace=False), failure.status, headers, "application/xml")
