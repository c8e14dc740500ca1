"""The exceptions of the client. All are OSErrors, so that code written for local files handles them."""

import errno
import json
from http import HTTPStatus


class GatewayError(OSError):
    """An error that no POSIX error number describes. `code` is the gateway's stable error code."""

    def __init__(self, message: str, status: int = 0, code: str = "") -> None:
        super().__init__(message)
        self.status, self.code = status, code


class PreconditionFailed(GatewayError):
    """The file does not have the version that the caller required."""


def error_of(status: int, body: bytes, subject: str) -> OSError:
    """Return the exception for an error response to a request about `subject`."""
    try:
        problem = json.loads(body)
        detail, code = problem["detail"], problem["code"]
    except (ValueError, KeyError, TypeError):
        return GatewayError(f"{subject}: HTTP status {status} from a server that is not a dwfs REST gateway", status)
    if remedy := problem.get("remedy"):
        detail = f"{detail} ({remedy})"
    if (number := getattr(errno, problem.get("errno", ""), None)) is not None:
        return OSError(number, detail, subject)  # OSError selects the subclass, such as FileNotFoundError
    if status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}:
        return PermissionError(errno.EACCES, detail, subject)
    kind = PreconditionFailed if status == HTTPStatus.PRECONDITION_FAILED else GatewayError
    return kind(f"{subject}: {detail}", status, code)
