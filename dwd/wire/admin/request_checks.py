"""Validation of the text and paths in any admin request, before its handler runs."""

import msgspec

from dwd.model.escaping import read_name
from dwd.model.validation import InvalidInput, Reason, check_host_path, check_no_nul, check_text, excerpt
from dwd.wire.admin.audit import AccessRequest, AuditSubmitRequest
from dwd.wire.admin.command import PathKind, Request
from dwd.wire.admin.parameters import parameters
from dwd.wire.admin.partitions import PartitionAccessRequest
from dwd.wire.admin.schedules import ScheduleAddRequest
from dwd.wire.admin.trash import GroupTrashRequest
from dwd.wire.admin.users import CredentialRequest


def check_request(request: Request) -> None:
    """Raise InvalidInput if an argument cannot be represented.

    A volume path may contain `..`, which is resolved within the volume, and may be as deep as the tree is.
    """
    if isinstance(request, CredentialRequest):  # a malformed credential is only a wrong one
        return
    if isinstance(request, GroupTrashRequest):  # it has only keys and numbers
        return
    if isinstance(request, PartitionAccessRequest):  # nothing in it is stored or shown
        return
    if isinstance(request, AuditSubmitRequest | AccessRequest):  # events are escaped when they are recorded
        return
    for parameter, value in zip(parameters(type(request)), msgspec.structs.astuple(request), strict=True):
        for text in value if parameter.many else (value,):
            if not isinstance(text, str):
                continue
            if parameter.path in {PathKind.FOLDER, PathKind.BRICK}:
                check_host_path(parameter.name, read_name(text))
            elif parameter.path in {PathKind.VOLUME, PathKind.TARGET} or isinstance(request, ScheduleAddRequest):
                check_no_nul(parameter.name, read_name(text))  # the command of a job is escaped too
            else:
                check_text(parameter.name, text)


def check_absolute_paths(request: Request) -> None:
    """Require absolute paths, which the command line makes from the paths that people type."""
    for parameter, value in zip(parameters(type(request)), msgspec.structs.astuple(request), strict=True):
        if parameter.path in {None, PathKind.VOLUME_TEXT} or not (value or parameter.required):
            continue
        for path in value if parameter.many else (value,):
            if not path.startswith("/"):
                root = "the volume" if parameter.path is PathKind.VOLUME else "the daemon's host"
                message = f"{parameter.name} must be a path from the root of {root}, not {excerpt(path)}"
                raise InvalidInput(Reason.MALFORMED, message)
