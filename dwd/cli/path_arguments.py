"""Resolution of the paths that people type to the form that the daemon expects."""

import argparse
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dwd.cli.admin_client import open_admin
from dwd.cli.arguments import Usage, request_of
from dwd.cli.mount_places import MountPlaces
from dwd.model.buckets import bucket_url, is_url
from dwd.model.errors import Refusal
from dwd.model.escaping import read_name, shown_name
from dwd.system.host.user_files import expand_tilde
from dwd.wire.admin.backup import BackupRestoreRequest
from dwd.wire.admin.command import AnyAdminCommand, PathKind, Request
from dwd.wire.admin.parameters import RESOLVED_VARIABLE, Parameter, parameters
from dwd.wire.admin.snapshots import SnapshotRestoreRequest
from dwd.wire.mount_origin import MountOrigin

_PREFIX: Final = "volume:"  # of a path from the volume's root, whatever this host has mounted there
# Their `path` refers to the past, so it may be in a snapshot. The others would act on another file than the one seen.
_HISTORICAL: Final = {"audit ls", "backup restore", "snapshot diff", "snapshot restore", "trash ls", "trash restore"}


def resolved_request(command: AnyAdminCommand, parsed: argparse.Namespace, data: Path) -> Request:
    """Build a request whose paths begin at the root of the host or of the volume. Raises DwError."""
    typed = request_of(command, parsed, _complete)
    if os.environ.pop(RESOLVED_VARIABLE, None):  # the commands that this one starts must not inherit it
        return typed
    places, fields = MountPlaces(data), dict[str, str]()
    for parameter, text in _volume_paths(typed):
        if text == "/":
            continue
        if not isinstance(typed, BackupRestoreRequest):
            with open_admin(data):  # without a daemon, its mounts would block or start one
                pass
        path = os.fsdecode(read_name(text)) if parameter.path is PathKind.VOLUME else text
        try:
            if path.startswith(f"{_PREFIX}/"):
                fields[parameter.name] = text.removeprefix(_PREFIX)
            elif (place := places.find(path := expand_tilde(path))) is not None:
                fields |= _fields(places, place, command, parameter, typed)
            elif parameter.path is PathKind.VOLUME and not path.startswith("/"):
                raise Usage("it is not inside a mount of this volume")
        except Refusal as error:
            hint = f"to give a path from the volume's root, write {_PREFIX}/PATH"
            raise type(error)(f"{shown_name(os.fsencode(path))}: {error}; {hint}") from error
    return replace(typed, **fields)


def path_notes(command: AnyAdminCommand, request: Request) -> Iterator[str]:
    """Yield a line for each path in the volume that a resolved request acts on."""
    for parameter, path in _volume_paths(request):
        label = "path" if parameter.positional else parameter.option
        yield f"dwd {command.name}: {label} in the volume: {path}{'' if path.strip('/.') else ' (the whole volume)'}"


def _volume_paths(request: Request) -> Iterator[tuple[Parameter, str]]:
    for parameter in parameters(type(request)):
        if parameter.path in {PathKind.VOLUME, PathKind.VOLUME_TEXT} and (text := getattr(request, parameter.name)):
            yield parameter, text


def _complete(kind: PathKind, typed: str) -> str:
    """Escape a path, and make it absolute if it is the host's. Raises Usage."""
    if kind is PathKind.VOLUME_TEXT:
        return typed
    if not typed:
        raise Usage("a path must not be empty")
    raw = os.fsencode(expand_tilde(typed))
    if kind is PathKind.VOLUME or (kind is PathKind.TARGET and (typed == "-" or "://" in typed)):
        return shown_name(raw)
    if kind is PathKind.BRICK and is_url(typed):
        return shown_name(os.fsencode(bucket_url(typed)))  # a URL with credentials must not reach the audit log
    return shown_name(os.path.abspath(raw))


def _fields(
    places: MountPlaces, place: MountOrigin, command: AnyAdminCommand, parameter: Parameter, request: Request
) -> dict[str, str]:
    """Return the fields of the request that follow from an argument on a mount."""
    path = places.path(place) or (places.path(place, place.snapshot) if place.snapshot else None)
    if path is None:
        raise Refusal("the mounted directory has been removed")
    if place.snapshot and not (command.name in _HISTORICAL and parameter.name == "path"):
        raise Refusal(f"it is {path} in snapshot {place.snapshot!r}, but this argument applies to the current files")
    if isinstance(request, SnapshotRestoreRequest) and parameter.name == "path":
        if place.snapshot not in {"", request.name}:
            raise Refusal(f"it is in snapshot {place.snapshot!r}, not in {request.name!r}")
        former = places.path(place, request.name) or path  # the directory may have been renamed since
        return {"path": former} if request.to or former == path else {"path": former, "to": path}
    is_unescaped = isinstance(request, BackupRestoreRequest)  # it never reaches a daemon
    return {parameter.name: os.fsdecode(read_name(path)) if is_unescaped else path}
